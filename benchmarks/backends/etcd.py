"""Our lock on etcd beside etcd's own: `python -m benchmarks.backends.etcd`, with `etcd` on the PATH.

Its own is the code of `etcdctl lock`, which also runs inside the server. It has the best case here:
our HTTP client, and leases that are made once and never renewed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial

from aiodlock._backends.etcd.connection import Gateway
from aiodlock._backends.etcd.keys import encoded
from aiodlock._backends.urls import read_url
from tests.support.servers.etcd import EtcdServer

from .compare import Locks, compare, ours


@asynccontextmanager
async def lock_service(url: str) -> AsyncIterator[Locks]:
    """Each waiter needs a lease and a connection of its own."""
    etcd = Gateway(read_url(url, port=2379, example=url), None, request_timeout=60)
    spare: list[str] = []

    @asynccontextmanager
    async def lock(name: str) -> AsyncIterator[None]:
        lease = spare.pop() if spare else (await etcd.ask("lease/grant", {"TTL": 600}))["ID"]
        got = await etcd.ask("lock/lock", {"name": encoded(name), "lease": lease})
        yield
        await etcd.ask("lock/unlock", {"key": got["key"]})
        spare.append(lease)

    async with aclosing(etcd):
        yield lock


if __name__ == "__main__":
    with EtcdServer() as server:
        compare({"aiodlock": ours(server.url), "etcd's own": partial(lock_service, server.url)})
