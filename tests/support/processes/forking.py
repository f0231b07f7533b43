"""A program that forks while it holds a lock by some kind of client, and lets its child lock."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

from redis.asyncio import BlockingConnectionPool, ConnectionPool, Redis, RedisCluster
from redis.asyncio.sentinel import Sentinel, SentinelConnectionPool

from aiodlock import LockClient
from aiodlock.testing import LockServer
from tests.support.processes.base import output_of

HOST = "127.0.0.1"


class OwnPool(ConnectionPool):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)


def of_sentinels(ports: list[int]) -> Redis:
    manager: Any = Sentinel([(HOST, port) for port in ports])
    return manager.master_for("locks")  # type: ignore[no-any-return]


KINDS: dict[str, Callable[[list[int]], Redis | RedisCluster]] = {
    "sentinel": of_sentinels,
    "cluster": lambda ports: RedisCluster(host=HOST, port=ports[0]),
    "blocking pool": lambda ports: Redis.from_pool(
        BlockingConnectionPool(host=HOST, port=ports[0], max_connections=3)
    ),
    "quorum": lambda ports: Redis(host=HOST, port=ports[0]),
    "own pool": lambda ports: Redis.from_pool(OwnPool(host=HOST, port=ports[0])),
    "single connection": lambda ports: Redis(
        host=HOST, port=ports[0], single_connection_client=True
    ),
}


async def outcome(kind: str, servers: Sequence[LockServer]) -> list[str]:
    ports = (str(server.port) for server in servers)
    return await output_of("-W", "error", "-m", "tests.support.processes.forking", kind, *ports)


async def fork(redis: Redis | RedisCluster, locks: LockClient) -> None:
    async with locks, locks.lock("parent").acquire(wait_timeout=10) as lease:
        pid = os.fork()
        if not pid:
            try:
                assert lease.state == "lost"
                say("child", asyncio.run(hold(locks)))
            except BaseException as error:
                say("child", f"{type(error).__name__}: {error}")
            finally:
                os._exit(0)
        os.waitpid(pid, 0)  # noqa: ASYNC222 - the parent stands still meanwhile, on purpose
        await lease.extend()
        say("parent", lease.state)
    if isinstance(redis, Redis) and isinstance(redis.connection_pool, SentinelConnectionPool):
        for sentinel in redis.connection_pool.sentinel_manager.sentinels:
            await sentinel.aclose()
    await redis.aclose()


async def hold(locks: LockClient) -> str:
    async with locks, locks.lock("child").acquire(wait_timeout=10) as lease:
        return lease.state


def say(who: str, what: str) -> None:
    print(f"{who}: {what}", flush=True)


async def main(kind: str, *ports: str) -> None:
    redis: Any = KINDS[kind]([int(port) for port in ports])
    others = [f"redis://{HOST}:{port}" for port in ports[1:]]
    await fork(
        redis, LockClient.quorum([redis, *others]) if kind == "quorum" else LockClient(redis)
    )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
