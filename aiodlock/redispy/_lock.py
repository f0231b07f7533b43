"""A subclass of redis-py's lock that handles task cancellation and lost replies safely."""

from __future__ import annotations

import asyncio
import logging
import math
import weakref
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, Final, Literal, Self

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.lock import Lock as RedisPyLock
from redis.exceptions import LockError, LockNotOwnedError

from .._backends.redis.compat import check_resp3_support
from .._backends.redis.connection.sentinel import execute_on_primary, uses_sentinel
from .._core.tasks import get_current_task_or_none
from ._acquisition import RedisPyAcquisition, decode_key, release_lock
from ._scripts import LuaScript, RedisClient, run_script
from ._tokens import OwnerTask, SharedTokenStore, TaskLocalTokenStore
from ._wait_queue import LocalWaitQueue

_log = logging.getLogger("aiodlock")
_redis_py_log = logging.getLogger(RedisPyLock.__module__)

_EXTEND_SCRIPT: Final = LuaScript(RedisPyLock.LUA_EXTEND_SCRIPT)
_REACQUIRE_SCRIPT: Final = LuaScript(RedisPyLock.LUA_REACQUIRE_SCRIPT)

WaitQueues = dict[str | bytes, LocalWaitQueue]

# The queues of waiting tasks, by event loop and client. Queues are not shared between loops,
# because a waiter from a loop that has stopped running would block its queue forever.
_wait_queues: Final[
    weakref.WeakKeyDictionary[
        asyncio.AbstractEventLoop, weakref.WeakKeyDictionary[RedisClient, WaitQueues]
    ]
] = weakref.WeakKeyDictionary()
_warned_clients: Final[weakref.WeakSet[RedisClient]] = weakref.WeakSet()


class Lock(RedisPyLock):
    """A drop-in replacement for `redis.asyncio.lock.Lock`.

    This class has the same key format, methods and errors as redis-py's lock. A lock held through
    either class blocks the other, so you can use both during a migration. aiodlock's guide to
    migrating from redis-py lists the differences.

    Args:
        redis: A `redis.asyncio.Redis` or `RedisCluster`, which you are responsible for closing.
        name: The Redis key.
        timeout: The lock's TTL in seconds. With None or 0, the lock never expires, even if its
            holder crashes. A warning about this is logged once per client.
        sleep: Seconds between attempts while someone else holds the lock. Each delay is randomly
            shortened by up to 10%. If the lock is due to expire before the delay ends, the next
            attempt is made as soon as it expires.
        blocking: Whether `acquire` waits for the lock by default.
        blocking_timeout: The maximum wait in seconds, or None to wait indefinitely.
        thread_local: If True, the lock object stores a separate token for each task. If False, all
            tasks share one token.
        raise_on_release_error: Whether leaving `async with` raises an error if the lock was lost.

    Raises:
        TypeError: `redis` is not an asyncio client.
        ValueError: `redis` uses `protocol=3`, and redis-py is older than 6.2.
    """

    local: TaskLocalTokenStore | SharedTokenStore

    def __init__(
        self,
        redis: Redis | RedisCluster,
        name: str | bytes | memoryview,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
    ) -> None:
        if not isinstance(redis, Redis | RedisCluster):
            raise TypeError(
                "'redis' must be a redis.asyncio.Redis or RedisCluster; "
                f"got {type(redis).__module__}.{type(redis).__qualname__}"
            )
        check_resp3_support(redis)
        super().__init__(
            redis,
            name,
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )
        # Set this attribute directly, because the base class in redis-py 5 has no such argument.
        self.raise_on_release_error = raise_on_release_error
        self.local = TaskLocalTokenStore() if thread_local else SharedTokenStore()

    async def __aenter__(self) -> Self:
        """Acquire the lock, or raise redis-py's `LockError`."""
        if not await self.acquire():
            raise self._make_error("Unable to acquire lock within the time specified")
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock.

        If the `async with` block was cancelled, the caller sees `CancelledError` even if the
        release fails with `LockError`.
        """
        try:
            await self.release()
        except LockError as error:
            if not self.raise_on_release_error:
                _redis_py_log.warning(
                    "Lock was unlocked or no longer owned when exiting context manager."
                )
            elif exc_value is None or isinstance(exc_value, Exception):
                raise
            else:
                exc_value.add_note(f"aiodlock: releasing the lock failed: {error}")

    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
        *,
        sleep: float | None = None,
    ) -> Coroutine[Any, Any, bool]:
        """Acquire the lock. Tasks that use the same client wait in first-come, first-served order.

        Acquiring a free lock takes one script call, or two if the lock has no `timeout` or you pass
        a `token`. While someone else holds the lock, the client polls once every `sleep` seconds,
        regardless of how many tasks are waiting.

        If you cancel `acquire()`, it releases the lock in case it was just granted. This delays the
        cancellation by at most 1 s. If the release takes longer, it continues in the background.

        Args:
            blocking: If False, make a single attempt. Defaults to the lock's setting.
            blocking_timeout: The maximum wait in seconds. Defaults to the lock's setting.
            token: The value to store in the key. Defaults to a new random token.
            sleep: Seconds between attempts. Defaults to the lock's setting.

        Returns:
            Whether the lock was acquired.

        Raises:
            redis.RedisError, OSError: The server did not respond, or returned an error.

        References:
            The single-instance algorithm in "Distributed Locks with Redis", in the Redis
            documentation.
        """
        # The token must be stored for the calling task. Identify that task before the coroutine
        # starts, because `asyncio.wait_for` may run the coroutine in a different task.
        owner = get_current_task_or_none()
        return self._acquire(owner, blocking, blocking_timeout, token, sleep)

    async def do_acquire(self, token: str | bytes) -> bool:
        """Make one attempt to acquire the lock with `token`, without changing `local.token`.

        Returns whether the lock was acquired. Handles errors and cancellation in the same way as
        `acquire`. The attempt makes at most two script calls.
        """
        return await self._create_acquisition(token).attempt() is None

    def owned(self) -> Coroutine[Any, Any, bool]:
        """Return whether the key holds the calling task's token. Sends one `GET`.

        Raises:
            redis.RedisError, OSError: The server did not respond, or returned an error.
        """
        return self._is_owned(self.local.token)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock that the calling task holds. Makes one script call.

        If the call is cancelled, the lock is still released. The call waits up to 1 s for the
        release before it raises `CancelledError`. If the release takes longer, it continues in the
        background.

        Raises:
            redis.LockError: The lock was not acquired, or was already released.
            redis.LockNotOwnedError: The lock was lost before the release.
            redis.RedisError, OSError: The server did not respond, or returned an error.
        """
        return self._release(self.local.token)

    async def do_release(self, expected_token: str | bytes) -> None:
        """Delete the key if it holds `expected_token`. Makes one script call.

        Handles errors and cancellation in the same way as `release`.
        """
        if not await release_lock(self.redis, self._key, expected_token):
            raise self._make_not_owned_error("release")

    def extend(
        self, additional_time: float, replace_ttl: bool = False
    ) -> Coroutine[Any, Any, Literal[True]]:
        """Add time to the lock's TTL. Makes one script call.

        If the call is cancelled, the server may still apply the extension. If the reply is lost,
        the request is resent, so the time may be added twice.

        Args:
            additional_time: The time to add, in seconds.
            replace_ttl: If True, set the TTL to `additional_time` instead of adding to it.

        Raises:
            redis.LockError: The lock is not acquired or has no `timeout`. This error is raised as
                soon as you call `extend`, before you await the result.
            redis.LockNotOwnedError: The lock was lost.
            redis.RedisError, OSError: The server did not respond, or returned an error.
        """
        return self._extend(self._get_token_for_extension("extend"), additional_time, replace_ttl)

    async def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """Like `extend`, but skip the local checks that the lock is acquired and has a `timeout`.

        Makes one script call. Handles server errors and cancellation in the same way as `extend`.
        """
        return await self._extend(self.local.token, additional_time, replace_ttl)

    def reacquire(self) -> Coroutine[Any, Any, Literal[True]]:
        """Reset the lock's TTL to `timeout` seconds. Makes one script call.

        Raises the same errors as `extend`. If the call is cancelled, the server may still reset the
        TTL.
        """
        return self._reacquire(self._get_token_for_extension("reacquire"))

    async def do_reacquire(self) -> Literal[True]:
        """Like `reacquire`, but skip the local checks that the lock is held and has a `timeout`.

        Makes one script call. Handles server errors and cancellation in the same way as
        `reacquire`.
        """
        return await self._reacquire(self.local.token)

    async def _acquire(
        self,
        owner: OwnerTask,
        blocking: bool | None,
        blocking_timeout: float | None,
        token: str | bytes | None,
        sleep: float | None,
    ) -> bool:
        self._warn_if_no_timeout()
        acquisition = self._create_acquisition(token)
        if self.blocking if blocking is None else blocking:
            wait_timeout = self.blocking_timeout if blocking_timeout is None else blocking_timeout
            acquired = await self._wait_in_queue(
                acquisition,
                self.sleep if sleep is None else sleep,
                math.inf if wait_timeout is None else wait_timeout,
            )
        else:
            acquired = await acquisition.attempt() is None
        if acquired:
            self.local.on_acquired(owner, acquisition.token)
        else:
            self.local.on_not_acquired(owner)
        return acquired

    async def _wait_in_queue(
        self, acquisition: RedisPyAcquisition, sleep: float, wait_timeout: float
    ) -> bool:
        loop = asyncio.get_running_loop()
        queues = _get_or_create_wait_queues(loop, self.redis)
        queue = queues.setdefault(self._key, LocalWaitQueue())
        try:
            return await queue.wait(acquisition, sleep, loop.time() + wait_timeout)
        finally:
            if queue.is_empty and queues.get(self._key) is queue:
                del queues[self._key]

    def _create_acquisition(self, token: str | bytes | None) -> RedisPyAcquisition:
        return RedisPyAcquisition(
            self.redis,
            self._key,
            token=None if token is None else self._encode(token),
            timeout_ms=int(self.timeout * 1000) if self.timeout else None,
        )

    async def _is_owned(self, token: bytes | None) -> bool:
        if uses_sentinel(self.redis):
            stored = await execute_on_primary(self.redis, "GET", self.name)
        else:
            stored = await self.redis.get(self.name)
        return token is not None and stored is not None and self._encode(stored) == token

    async def _release(self, token: bytes | None) -> None:
        if token is None:
            raise self._make_error("Cannot release a lock that's not owned or is already unlocked.")
        try:
            await self.do_release(token)
        except (LockNotOwnedError, asyncio.CancelledError):
            self._on_released(token)
            raise
        self._on_released(token)

    def _on_released(self, token: bytes) -> None:
        self.local.discard(token)
        queue = _get_or_create_wait_queues(asyncio.get_running_loop(), self.redis).get(self._key)
        if queue is not None:
            queue.on_released()

    async def _extend(
        self, token: bytes | None, additional_time: float, replace_ttl: bool
    ) -> Literal[True]:
        args = (token or b"", str(int(additional_time * 1000)), "1" if replace_ttl else "0")
        if not (await run_script(self.redis, _EXTEND_SCRIPT, self._key, *args)).value:
            raise self._make_not_owned_error("extend")
        return True

    async def _reacquire(self, token: bytes | None) -> Literal[True]:
        args = (token or b"", str(int((self.timeout or 0) * 1000)))
        if not (await run_script(self.redis, _REACQUIRE_SCRIPT, self._key, *args)).value:
            raise self._make_not_owned_error("reacquire")
        return True

    def _get_token_for_extension(self, action: str) -> bytes:
        token = self.local.token
        if token is None:
            raise self._make_error(f"Cannot {action} an unlocked lock")
        if self.timeout is None:
            raise self._make_error(f"Cannot {action} a lock with no timeout")
        return token

    def _make_not_owned_error(self, action: str) -> LockError:
        return self._make_error(f"Cannot {action} a lock that's no longer owned", LockNotOwnedError)

    def _make_error(self, message: str, error_class: type[LockError] = LockError) -> LockError:
        return error_class(message, lock_name=self.name)  # type: ignore[arg-type]

    def _encode(self, value: str | bytes | memoryview) -> bytes:
        # A cluster client provides get_encoder() itself. Other clients provide it through their
        # connection pool.
        redis = self.redis
        encoder_source = redis if isinstance(redis, RedisCluster) else redis.connection_pool
        encoded = encoder_source.get_encoder().encode(value)
        return bytes(encoded)

    @property
    def _key(self) -> str | bytes:
        return bytes(self.name) if isinstance(self.name, memoryview) else self.name

    def _warn_if_no_timeout(self) -> None:
        if self.timeout or self.redis in _warned_clients:
            return
        _warned_clients.add(self.redis)
        name = decode_key(self._key)
        _log.warning(
            "Lock %r has no timeout: it will never be released if its holder crashes. "
            "To make the lock expire, pass the 'timeout' argument.",
            name,
            extra={"lock_name": name},
        )


def _get_or_create_wait_queues(loop: asyncio.AbstractEventLoop, client: RedisClient) -> WaitQueues:
    clients = _wait_queues.setdefault(loop, weakref.WeakKeyDictionary())
    return clients.setdefault(client, {})
