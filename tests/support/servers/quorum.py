"""Independent servers, each with a way to it that can be disturbed, as a quorum for tests."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any

from redis import Redis as BlockingRedis

from aiodlock import Lease, LockClient
from aiodlock.testing import LockServer, lock_server
from tests.backends.redis.harness import admin_of
from tests.support.internals import Ballot, QuorumStore
from tests.support.polling import until
from tests.support.proxy import ChaosProxy
from tests.support.redis import keys
from tests.support.timing import is_virtual

KEY = "aiodlock:{n}"
FENCE = f"{KEY}:fence"


@contextmanager
def servers(count: int) -> Iterator[list[LockServer]]:
    with ExitStack() as stack:
        yield [stack.enter_context(lock_server()) for _ in range(count)]


def make_well(nodes: Sequence[LockServer]) -> None:
    for node in nodes:
        if node.process.poll() is not None:
            node.restart()
        node.resume()
        with BlockingRedis.from_url(node.url) as admin:
            admin.replicaof("NO", "ONE")
            admin.config_set("maxmemory", 0)
            admin.flushall()
            admin.config_resetstat()


class Nodes:
    """The servers of a quorum, seen from outside; clients on them go through `proxies`.

    Attributes:
        admins: A client of each, for looking at keys.
        proxies: The way to each; `open` makes clients that take it.
    """

    def __init__(self, servers: list[LockServer], proxies: list[ChaosProxy]) -> None:
        self.servers = servers
        self.proxies = proxies
        self.admins = [admin_of(server) for server in servers]

    @property
    def urls(self) -> list[str]:
        return [server.url for server in self.servers]

    @asynccontextmanager
    async def open(self, **options: Any) -> AsyncIterator[LockClient]:
        """A client through the proxies; `nodes` names other ones."""
        nodes = options.pop("nodes", [proxy.url for proxy in self.proxies])
        async with LockClient.quorum(nodes, **options) as locks:
            yield locks

    async def values(self, key: str = KEY) -> list[str | None]:
        found: list[Any] = await asyncio.gather(*(admin.get(key) for admin in self.admins))
        return found

    async def put(self, key: str, value: str | int, *which: int) -> None:
        await asyncio.gather(*(self.admins[node].set(key, value, px=60_000) for node in which))

    async def delete(self, key: str, *which: int) -> None:
        assert [await self.admins[node].delete(key) for node in which] == [1] * len(which)

    async def delete_fences(self) -> None:
        await asyncio.gather(*(admin.delete(FENCE) for admin in self.admins))

    async def come_to(self, *values: str | None) -> None:
        """Wait until this stands in the key of "n", node by node: the slowest is told last."""

        async def have() -> bool:
            return await self.values() == [*values]

        await until(have)

    async def come_to_have(self, lease: Lease) -> str:
        """Wait until each has *lease* with its fencing token; returns what stands there."""
        value = f"{lease.owner_token}/{lease.fencing_token}"
        await self.come_to(*[value] * len(self.servers))
        return value

    async def left(self) -> dict[int, list[str]]:
        """What should not be there when nobody holds, by node."""
        found = {
            node: await keys.leftovers(admin, ignoring_tombstones=True)
            for node, admin in enumerate(self.admins)
        }
        return {node: names for node, names in found.items() if names}

    async def free(self) -> None:
        """Wait until nothing is left anywhere: a slow node may be told last."""

        async def are_empty() -> bool:
            return await self.left() == {}

        await until(are_empty, 20.0)  # Less than the default TTL, so expiry cannot pass it.

    def calls(self) -> list[int]:
        """Return the number of `EVALSHA` requests that each proxy has received."""
        return [proxy.requests["EVALSHA"] for proxy in self.proxies]


@asynccontextmanager
async def nodes_of(servers: list[LockServer]) -> AsyncIterator[Nodes]:
    """These servers, made well, with a proxy before each."""
    if not is_virtual():  # Virtual servers are new for each test.
        make_well(servers)  # In this thread: what it starts dies with the thread.
    async with AsyncExitStack() as stack:
        proxies = [await stack.enter_async_context(ChaosProxy(server.port)) for server in servers]
        nodes = Nodes(servers, proxies)
        for admin in nodes.admins:
            await stack.enter_async_context(admin)
        try:
            yield nodes
        finally:
            for server in servers:
                server.resume()


def store_of(locks: LockClient) -> QuorumStore:
    assert locks._session is not None
    store = locks._session.store
    assert isinstance(store, QuorumStore)
    return store


def ballots_of(locks: LockClient) -> int:
    """How many are kept alive, by more than the traceback of an error that nobody has."""
    assert locks._session is not None
    gc.collect()
    ballots = [thing for thing in gc.get_objects() if type(thing) is Ballot]
    tokens = [ballot.parts[0].acquisition.token for ballot in ballots]
    return sum(token.startswith(locks._session._holder) for token in tokens)


async def warm(locks: LockClient, name: str = "warm") -> None:
    store = store_of(locks)
    async with locks.lock(name).acquire(wait_timeout=10) as lease:
        await lease.extend()
    await until(lambda: all(not node._asked for node in store._nodes))
