"""Beside kazoo's own lock: `uv run --group bench python -m benchmarks.backends.zookeeper`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

from tests.support.servers.zookeeper import ZooKeeperServer

from .compare import Locks, compare, ours


@asynccontextmanager
async def kazoo(port: int) -> AsyncIterator[Locks]:
    """As a program of asyncio has to use it: each waiter in a thread."""
    from kazoo.client import KazooClient

    client = KazooClient(f"127.0.0.1:{port}")
    threads, loop = ThreadPoolExecutor(max_workers=10_000), asyncio.get_running_loop()

    @asynccontextmanager
    async def hold(name: str) -> AsyncIterator[None]:
        lock = client.Lock(f"/kazoo/{name}")
        lock.assured_path = name in made  # As if it were used again, which saves a request.
        await loop.run_in_executor(threads, lock.acquire)
        made.add(name)
        yield
        await loop.run_in_executor(threads, lock.release)

    made: set[str] = set()
    client.start()
    try:
        yield hold
    finally:
        client.stop()
        client.close()
        threads.shutdown()


if __name__ == "__main__":
    with ZooKeeperServer() as server:
        compare({"aiodlock": ours(server.url), "kazoo": lambda: kazoo(server.port)})
