"""The locks that the demo compares: two common naive implementations and aiodlock."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final

from redis.asyncio import Redis, RedisCluster

from aiodlock import Lease, LockClient
from aiodlock._backends.redis.keys import build_keys
from aiodlock._backends.redis.url import parse_redis_url

TTL_S: Final = 1.0
LOCK_DESCRIPTIONS: Final = {
    "SETNX, no expiry": "If the holder is killed, all other processes wait forever.",
    "SET NX PX, plain DEL": "A job that outlasts the TTL keeps running without the lock,"
    " and then deletes the next holder's lock.",
    "aiodlock": "The lease is extended while the job runs, only the holder can release it, and"
    " each acquisition gets a higher fencing token.",
}
"""The explanation that is printed for each lock after the results."""
SQL_LOCK_NAMES: Final = ("INSERT, no expiry", "expiry, plain DELETE", "aiodlock")
"""The names of the three lock implementations that the demo compares on PostgreSQL."""


def make_lock_factory(
    name: str, url: str, prefix: str
) -> Callable[[], AbstractAsyncContextManager[Lease | None]]:
    """Return a factory for one of the demo's locks. Use it as `async with factory(): ...`.

    `name` selects the implementation, and must be in `LOCK_DESCRIPTIONS` or `SQL_LOCK_NAMES`.
    """
    if name == "aiodlock":
        client = LockClient.from_url(url, prefix=prefix)
        return partial(client.lock, name, ttl=TTL_S)
    ttl_ms = None if name.endswith("no expiry") else round(TTL_S * 1000)
    if name in SQL_LOCK_NAMES:
        from aiodlock._cli.demo.postgres import NaiveSqlLock

        return NaiveSqlLock(url, prefix, name, ttl_ms)
    redis = parse_redis_url(url).create_client()
    return partial(_hold_naive_lock, redis, build_keys(prefix, name).lock, ttl_ms)


@asynccontextmanager
async def _hold_naive_lock(
    redis: Redis | RedisCluster, key: str, ttl_ms: int | None
) -> AsyncIterator[None]:
    while not await redis.set(key, "locked", nx=True, px=ttl_ms):  # noqa: ASYNC110
        await asyncio.sleep(random.uniform(0.01, 0.02))
    try:
        yield
    finally:
        await redis.delete(key)  # Deliberate bug: another process may hold the lock by now.
