"""The lock of redis-py, kept safe where tasks are cancelled or replies are lost."""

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
from ._tokens import OwnerTask, SharedToken, TaskLocalTokens
from ._wait_queue import LocalWaitQueue

_log = logging.getLogger("aiodlock")
_redis_py_log = logging.getLogger(RedisPyLock.__module__)

_EXTEND_SCRIPT: Final = LuaScript(RedisPyLock.LUA_EXTEND_SCRIPT)
_REACQUIRE_SCRIPT: Final = LuaScript(RedisPyLock.LUA_REACQUIRE_SCRIPT)

WaitQueues = dict[str | bytes, LocalWaitQueue]

# By loop: a loop that was thrown away may have left waiters that nobody wakes.
_wait_queues: Final[
    weakref.WeakKeyDictionary[
        asyncio.AbstractEventLoop, weakref.WeakKeyDictionary[RedisClient, WaitQueues]
    ]
] = weakref.WeakKeyDictionary()
_warned_clients: Final[weakref.WeakSet[RedisClient]] = weakref.WeakSet()


class Lock(RedisPyLock):
    """A `redis.asyncio.lock.Lock` with the same key, value, methods and errors.

    Old and new instances exclude each other. What differs is on the documentation's page "Move
    from redis-py's lock".

    Args:
        redis: A `redis.asyncio.Redis` or `RedisCluster`; it stays yours to close.
        name: The key.
        timeout: Seconds that the key lives; None or 0: until it is released, and if its holder
            dies, for ever (one warning in the log for each client).
        sleep: Seconds between two looks at a lock that another holds, up to 10 % fewer; less where
            the holder's time is over sooner.
        blocking: Whether `acquire` waits.
        blocking_timeout: Seconds that it waits at most; None: for ever.
        thread_local: True: each task has its own token. False: the object has one.
        raise_on_release_error: Whether leaving the block raises when the lock was lost.

    Raises:
        TypeError: *redis* is no async client.
        ValueError: It has `protocol=3`, and redis-py is older than 6.2.
    """

    local: TaskLocalTokens | SharedToken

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
                "redis must be a redis.asyncio.Redis or RedisCluster; "
                f"got a {type(redis).__module__}.{type(redis).__qualname__}"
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
        self.raise_on_release_error = raise_on_release_error  # redis-py 5 does not know it.
        self.local = TaskLocalTokens() if thread_local else SharedToken()

    async def __aenter__(self) -> Self:
        """Acquire, or raise redis-py's `LockError`."""
        if not await self.acquire():
            raise self._make_error("Unable to acquire lock within the time specified")
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release; a cancel that ended the block comes out, whatever the release says."""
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
        """Wait for the lock, first come first served among the tasks that use this client.

        One script call where it is free; two without a timeout or with a token of yours. While it
        is held, one for all waiting tasks of this client every `sleep` seconds.

        Args:
            blocking: Default: the lock's. False: one request.
            blocking_timeout: Seconds. Default: the lock's.
            token: What stands in the key. Default: one made for this acquisition.
            sleep: Seconds. Default: the lock's.

        Returns:
            Whether it was got.

        Raises:
            redis.RedisError, OSError: The server did not answer, or refused.

        Cancellation: what the server has done is undone: waited for at most 1 s, else finished in
        the background.
        Source: "Distributed Locks with Redis" (Redis documentation), on a single instance.
        """
        # Here, not in the coroutine: `run_with_wait_for` may run that in a task of its own.
        owner = get_current_task_or_none()
        return self._acquire(owner, blocking, blocking_timeout, token, sleep)

    async def do_acquire(self, token: str | bytes) -> bool:
        """Ask once, with *token*; two script calls. `local.token` stays as it is.

        Errors and cancellation as in `acquire`.
        """
        return await self._create_acquisition(token).attempt() is None

    def owned(self) -> Coroutine[Any, Any, bool]:
        """Whether the token of the calling task stands in the key; one `GET`.

        Raises:
            redis.RedisError, OSError: The server did not answer, or refused.
        """
        return self._is_owned(self.local.token)

    def release(self) -> Coroutine[Any, Any, None]:
        """Give up the lock of the calling task; one script call.

        Raises:
            redis.LockError: There is none to give up.
            redis.LockNotOwnedError: It was lost before.
            redis.RedisError, OSError: The server did not answer, or refused.

        Cancellation: it is released all the same: waited for at most 1 s, else finished in the
        background.
        """
        return self._release(self.local.token)

    async def do_release(self, expected_token: str | bytes) -> None:
        """Delete the key if *expected_token* stands there; one script call.

        Errors and cancellation as in `release`.
        """
        if not await release_lock(self.redis, self._key, expected_token):
            raise self._make_not_owned_error("release")

    def extend(
        self, additional_time: float, replace_ttl: bool = False
    ) -> Coroutine[Any, Any, Literal[True]]:
        """Add *additional_time* seconds to what the key has left, or set it; one script call.

        Raises:
            redis.LockError: At once, where there is nothing to extend.
            redis.LockNotOwnedError: It was lost.
            redis.RedisError, OSError: The server did not answer, or refused.

        Cancellation: the server may or may not have extended; after a lost reply it may have done
        so twice.
        """
        return self._extend(self._require_token("extend"), additional_time, replace_ttl)

    async def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """Extend without a look at what the calling task has; one script call.

        Errors of the server, and cancellation, as in `extend`.
        """
        return await self._extend(self.local.token, additional_time, replace_ttl)

    def reacquire(self) -> Coroutine[Any, Any, Literal[True]]:
        """Let the key live `timeout` seconds from now; one script call.

        Errors as in `extend`.

        Cancellation: the server may or may not have done it.
        """
        return self._reacquire(self._require_token("reacquire"))

    async def do_reacquire(self) -> Literal[True]:
        """Reacquire without a look at what the calling task has; one script call.

        Errors of the server, and cancellation, as in `reacquire`.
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
        queues = _get_wait_queues(loop, self.redis)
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
        queue = _get_wait_queues(asyncio.get_running_loop(), self.redis).get(self._key)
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

    def _require_token(self, action: str) -> bytes:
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
        # The client of a cluster has one of its own.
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
            "Lock %r has no timeout: it will never be released if its holder crashes",
            name,
            extra={"lock_name": name},
        )


def _get_wait_queues(loop: asyncio.AbstractEventLoop, client: RedisClient) -> WaitQueues:
    clients = _wait_queues.setdefault(loop, weakref.WeakKeyDictionary())
    return clients.setdefault(client, {})
