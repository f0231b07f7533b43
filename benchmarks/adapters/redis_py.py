"""Adapters for redis-py's asyncio `Lock` and for a lock built from plain commands."""

from __future__ import annotations

import uuid
from typing import Any

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.cluster import ClusterNode

from aiodlock._backends.redis.connection.protocol import compute_sha1

from .base import BaseAdapter, LockHandle, RedisPyAdapter, WorkerConfig
from .baseline import COMPARE_AND_DELETE


class RedisPyLockAdapter(BaseAdapter):
    """Uses `Redis.lock()`, which retries every 0.1 seconds."""

    def __init__(self, **pool_options: Any) -> None:
        self._pool_options = pool_options

    async def open(self, config: WorkerConfig) -> None:
        self._redis: Redis | RedisCluster
        if len(config.ports) == 1:
            self._redis = Redis.from_url(config.url, **self._pool_options)
        else:
            nodes = [ClusterNode("127.0.0.1", port) for port in config.ports]
            self._redis = RedisCluster(startup_nodes=nodes)

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        lock = self._redis.lock(name, timeout=ttl_s)
        return LockHandle(lock.acquire, lambda _: lock.release())

    async def aclose(self) -> None:
        await self._redis.aclose()


class RawCommandsAdapter(RedisPyAdapter):
    """Acquires with SET NX PX and releases with a compare-and-delete script."""

    async def open(self, config: WorkerConfig) -> None:
        await super().open(config)
        await self._redis.script_load(COMPARE_AND_DELETE)

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        redis, digest, ttl_ms = self._redis, compute_sha1(COMPARE_AND_DELETE), int(ttl_s * 1000)

        async def acquire() -> str:
            token = uuid.uuid4().hex
            if not await redis.set(name, token, nx=True, px=ttl_ms):
                raise RuntimeError(f"{name} is held")
            return token

        async def release(token: str) -> None:
            if not await redis.evalsha(digest, 1, name, token):
                raise RuntimeError(f"{name} was lost")

        return LockHandle(acquire, release)
