"""Adapter for redis-py's asyncio `Lock`."""

from __future__ import annotations

from .base import LockHandle, RedisPyAdapter


class RedisPyLockAdapter(RedisPyAdapter):
    """Uses `Redis.lock()`, which retries every 0.1 seconds."""

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        lock = self._redis.lock(name, timeout=ttl_s)
        return LockHandle(lock.acquire, lambda _: lock.release())
