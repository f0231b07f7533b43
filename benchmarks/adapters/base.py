"""The adapter interface and base classes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redis.asyncio import Redis

if TYPE_CHECKING:  # worker_process imports this package.
    from ..harness.worker_process import WorkerConfig


class LockHandle(NamedTuple):
    """The acquire and release functions of one task: `await release(await acquire())`.

    Where possible these are the library's own methods, so that no wrapper adds overhead.
    """

    acquire: Callable[[], Awaitable[Any]]
    release: Callable[[Any], Awaitable[object]]


class LockAdapter(Protocol):
    """The interface between a workload and a lock library.

    Attributes:
        is_blocking: Whether the library's calls block instead of suspending. If so, the workload
            runs in threads.
    """

    is_blocking: bool

    async def open(self, config: WorkerConfig) -> None:
        """Create the client, with capacity for `config.tasks` tasks."""

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        """Return a handle to the lock `name`, for use by a single task."""

    def get_storage_key(self, name: str) -> str:
        """Return the Redis key that exists while the lock is held."""

    def is_held(self, lease: Any) -> bool:
        """Return whether the client still considers the result of an acquire valid."""

    async def aclose(self) -> None:
        """Close the client."""


class BaseAdapter:
    """Defaults for an asyncio library that uses the lock name as key and does not detect loss."""

    is_blocking = False

    def get_storage_key(self, name: str) -> str:
        return name

    def is_held(self, lease: Any) -> bool:
        return True


class RedisPyAdapter(BaseAdapter):
    """Base class that creates one redis-py client per server, with the given pool options."""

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
