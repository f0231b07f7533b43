"""What peers over redis-py's asyncio client have in common.

What the harness asks of every lock.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, Protocol

from redis.asyncio import Redis

from ..harness.worker_process import WorkerConfig


class LockHandle(NamedTuple):
    """How one task takes one name, and gives it back: `await release(await acquire())`.

    The library's own methods, with nothing of ours around them where that can be had.
    """

    acquire: Callable[[], Awaitable[Any]]
    release: Callable[[Any], Awaitable[object]]


class LockAdapter(Protocol):
    """A library in use in one process.

    Attributes:
        is_blocking: Its calls block; what is awaited never suspends, so it is used in threads.
    """

    is_blocking: bool

    async def open(self, config: WorkerConfig) -> None:
        """Be ready for so many tasks."""

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        """For one task: whoever has no use for a lock object of its own shares nothing."""

    def key_for(self, name: str) -> str:
        """The key whose existence is the lock."""

    def is_held(self, lease: Any) -> bool:
        """Whether the client believes in what acquiring returned."""

    async def aclose(self) -> None:
        """Leave."""


class BaseAdapter:
    """A client of what redis-py lends: the parts that are alike."""

    is_blocking = False

    def key_for(self, name: str) -> str:
        return name

    def is_held(self, lease: Any) -> bool:
        return True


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
