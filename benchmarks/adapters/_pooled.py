"""What peers over redis-py's asyncio client have in common."""

from __future__ import annotations

from typing import Any

from redis.asyncio import Redis

from .._orders import WorkerConfig
from .base import BaseAdapter


class RedisPyAdapter(BaseAdapter):
    """One `Redis` for each server; *pool_options*: what its connection pool is made with."""

    def __init__(self, **pool_options: Any) -> None:
        self._pool_options = pool_options

    async def open(self, config: WorkerConfig) -> None:
        self._clients = [Redis.from_url(url, **self._pool_options) for url in config.urls]

    @property
    def _redis(self) -> Redis:
        return self._clients[0]

    async def aclose(self) -> None:
        for redis in self._clients:
            await redis.aclose()
