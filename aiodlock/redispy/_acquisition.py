"""Acquire and release requests that do not leak the lock on cancellation or a lost reply."""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

from redis.asyncio.lock import Lock as RedisPyLock
from redis.exceptions import TimeoutError as RedisTimeoutError

from .._core import clock
from .._core.acquire import sleep, wake
from .._core.tasks import BackgroundTasks
from ._scripts import CONNECTION_ERRORS, LuaScript, RedisClient, RedisKey, load_script, run_script

T = TypeVar("T")

# The TTL of the temporary claim in a two-step acquisition.
CLAIM_TTL_MS: Final = 10_000
# How long after the deadline the response to the last attempt may arrive.
LAST_RESPONSE_TIMEOUT_S: Final = 0.1
_CLAIM_SCRIPT: Final = load_script("claim")
_SETTLE_SCRIPT: Final = load_script("settle")
_RELEASE_SCRIPT: Final = LuaScript(RedisPyLock.LUA_RELEASE_SCRIPT)

_background_tasks: Final = BackgroundTasks()


class RedisPyAcquisition:
    """One call to `acquire`, from the first request until it succeeds or is rolled back.

    A generated token is unique, so a retried request can recognize its own lock, and one request is
    enough. Two cases need more care. A user-supplied token may also be in use by another client,
    and a lock without a TTL must not be acquired by an abandoned request. In these cases, a first
    request claims the key for 10 s with a unique token, and a second stores the real token and TTL.

    Args:
        token: The user's token, or None to generate one.
        timeout_ms: The lock's TTL, or None for no expiry.
    """

    def __init__(
        self, client: RedisClient, key: RedisKey, *, token: bytes | None, timeout_ms: int | None
    ) -> None:
        self._client = client
        self._key = key
        self._timeout_ms = timeout_ms
        self._claim_token = _make_claim_token(token)
        self._has_custom_token = token is not None
        self._claim_deadline = 0.0
        self.token = self._claim_token if token is None else token

    @property
    def ttl(self) -> float:
        """The lock's TTL in seconds, or infinity if it never expires."""
        return math.inf if self._timeout_ms is None else self._timeout_ms / 1000

    async def attempt(self, *, response_deadline: float = math.inf) -> float | None:
        """Make one attempt to acquire the lock.

        If the call is cancelled, the attempt is rolled back. The cancellation is delayed by at most
        1 s, after which the rollback continues in the background.

        Args:
            response_deadline: The loop time by which the server must respond.

        Returns:
            None if the lock was acquired. Otherwise the holder's remaining TTL in seconds, which is
            infinite if the key has no expiry.

        Raises:
            redis.TimeoutError: There was no response by `response_deadline`.
            redis.RedisError, OSError: The request failed. Raised after a rollback of at most 1 s.
        """
        request, name = _start_request(self._claim_lock(), "acquire"), decode_key(self._key)
        try:
            await _wait_for_request(request, deadline=response_deadline)
        except asyncio.CancelledError:
            await _background_tasks.run_shielded(self._roll_back(request), "rolling back", name)
            raise
        if not request.done():
            _background_tasks.start(self._roll_back(request), "rolling back", name)
            raise RedisTimeoutError(
                f"Timed out acquiring lock {name!r}: no response from Redis within blocking_timeout"
            )
        error = request.exception()
        # An error reply to the claim means that nothing was stored, so it needs no rollback.
        if error is not None and (isinstance(error, CONNECTION_ERRORS) or self._claim_deadline):
            cancelled = await _background_tasks.run_shielded(
                self._roll_back(request), "rolling back", name
            )
            if cancelled is not None:
                raise cancelled
        return request.result()

    async def _claim_lock(self) -> float | None:
        claimed_at = clock.now()
        is_two_step = self._timeout_ms is None or self._has_custom_token
        ttl_ms = CLAIM_TTL_MS if is_two_step else self._timeout_ms
        reply = await run_script(
            self._client, _CLAIM_SCRIPT, self._key, self._claim_token, str(ttl_ms)
        )
        is_claimed, remaining_ms = reply.value
        if is_claimed:
            return (
                await self._settle_claim(clock.compute_deadline(claimed_at, CLAIM_TTL_MS))
                if is_two_step
                else None
            )
        return math.inf if remaining_ms == -1 else remaining_ms / 1000

    async def _settle_claim(self, claim_deadline: float) -> float | None:
        self._claim_deadline = claim_deadline
        ttl_ms = "" if self._timeout_ms is None else str(self._timeout_ms)
        reply = await run_script(
            self._client, _SETTLE_SCRIPT, self._key, self._claim_token, self.token, ttl_ms
        )
        # Before the claim expires, no other client can have stored the same token.
        if reply.value == 1 or (reply.value == 2 and clock.now() < claim_deadline):
            return None
        return 0.0

    async def _roll_back(self, request: asyncio.Task[float | None]) -> None:
        """Undo `request`. Wait for it first, so that no retry can arrive after the release."""
        await asyncio.wait((request,))
        has_response = not request.cancelled() and request.exception() is None
        if has_response and request.result() is not None:
            return  # Another client holds the lock.
        await run_script(self._client, _RELEASE_SCRIPT, self._key, self._claim_token)
        # After the claim expires, the user's token may belong to another client's lock.
        if self._has_custom_token and clock.now() < self._claim_deadline:
            await run_script(self._client, _RELEASE_SCRIPT, self._key, self.token)


def decode_key(key: RedisKey) -> str:
    """Return `key` as a string for messages."""
    return key.decode(errors="backslashreplace") if isinstance(key, bytes) else str(key)


def _make_claim_token(token: bytes | None) -> bytes:
    """Return a unique token, prefixed with the user's token to show whose claim it is."""
    unique = uuid.uuid4().hex.encode()
    return unique if token is None else token + b":claim:" + unique


async def release_lock(client: RedisClient, key: RedisKey, token: str | bytes) -> bool:
    """Delete the key if it holds `token`. Return whether it did.

    If the call is cancelled, the release continues, and the cancellation is delayed by at most 1 s.
    """
    request = _start_request(run_script(client, _RELEASE_SCRIPT, key, token), "release")
    try:
        await _wait_for_request(request)
    except asyncio.CancelledError:
        await _background_tasks.run_shielded(
            _wait_for_result(request), "releasing", decode_key(key)
        )
        raise
    reply = request.result()
    # After a lost reply, assume that the earlier attempt deleted the key.
    return bool(reply.value) or reply.was_retried


def _start_request(request: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Run a request in its own task, so that cancellation never reaches redis-py.

    When cancelled, redis-py closes the connection, and the request could still reach the server
    after its rollback. On Python 3.11, redis-py can also swallow the cancellation.
    """
    return asyncio.get_running_loop().create_task(request, name=f"aiodlock.redispy {name}")


async def _wait_for_request(request: asyncio.Task[T], *, deadline: float = math.inf) -> None:
    """Wait until `request` is done or the loop time reaches `deadline`."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    request.add_done_callback(lambda _: wake(done))
    await (done if deadline == math.inf else sleep(done, deadline - loop.time()))


async def _wait_for_result(request: asyncio.Task[T]) -> T:
    await asyncio.wait((request,))
    return request.result()
