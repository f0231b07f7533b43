"""One acquisition: asking for the lock, without ever leaving it behind."""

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

# How long a claim stands that is still to get its token, or its life without an end.
CLAIM_TTL_MS: Final = 10_000
# How long the answer to the last try may take, after the wait is over.
LAST_RESPONSE_TIMEOUT_S: Final = 0.1
_CLAIM_SCRIPT: Final = load_script("claim")
_SETTLE_SCRIPT: Final = load_script("settle")
_RELEASE_SCRIPT: Final = LuaScript(RedisPyLock.LUA_RELEASE_SCRIPT)

_background_tasks: Final = BackgroundTasks()


class RedisPyAcquisition:
    """From the first request until the lock is got, or certainly not left behind.

    A token that is made here is of this acquisition alone, so a second copy of the request
    recognises it: one request. A token of the user's may be another's too; and what never expires
    must not be taken by a request that nobody waits for any more. These are claimed for 10 s with a
    token of ours, and settled by a second request.

    Args:
        token: The user's, or None.
        timeout_ms: None: it is to live for ever.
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
        """Seconds that it is ours for, once it is."""
        return math.inf if self._timeout_ms is None else self._timeout_ms / 1000

    async def attempt(self, *, response_deadline: float = math.inf) -> float | None:
        """Ask once; None: it is ours.

        Args:
            response_deadline: An instant of the running loop.

        Returns:
            Seconds that it is another's for; infinite where its key has no expiry.

        Raises:
            redis.TimeoutError: No answer in time.
            redis.RedisError, OSError: What redis-py says; after up to 1 s in which it is undone.

        Cancellation: what the server has done is undone, within 1 s, or later in the background.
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
        # A refusal of the claim is an answer: nothing stands there.
        if error is not None and (isinstance(error, CONNECTION_ERRORS) or self._claim_deadline):
            cancelled = await _background_tasks.run_shielded(
                self._roll_back(request), "rolling back", name
            )
            if cancelled is not None:
                raise cancelled
        return request.result()

    async def _claim_lock(self) -> float | None:
        claimed_at = clock.now()
        is_two_phase = self._timeout_ms is None or self._has_custom_token
        ttl_ms = CLAIM_TTL_MS if is_two_phase else self._timeout_ms
        reply = await run_script(
            self._client, _CLAIM_SCRIPT, self._key, self._claim_token, str(ttl_ms)
        )
        is_claimed, remaining_ms = reply.value
        if is_claimed:
            return (
                await self._settle_claim(clock.compute_deadline(claimed_at, CLAIM_TTL_MS))
                if is_two_phase
                else None
            )
        return math.inf if remaining_ms == -1 else remaining_ms / 1000

    async def _settle_claim(self, claim_deadline: float) -> float | None:
        self._claim_deadline = claim_deadline
        ttl_ms = "" if self._timeout_ms is None else str(self._timeout_ms)
        reply = await run_script(
            self._client, _SETTLE_SCRIPT, self._key, self._claim_token, self.token, ttl_ms
        )
        # While nobody else could have claimed it, the token in the key is this acquisition's.
        if reply.value == 1 or (reply.value == 2 and clock.now() < claim_deadline):
            return None
        return 0.0

    async def _roll_back(self, request: asyncio.Task[float | None]) -> None:
        """Once *request* has ended, so that no copy of it comes after the release."""
        await asyncio.wait((request,))
        has_response = not request.cancelled() and request.exception() is None
        if has_response and request.result() is not None:
            return  # Another's.
        await run_script(self._client, _RELEASE_SCRIPT, self._key, self._claim_token)
        # A token of the user's may be another's lock, too.
        if self._has_custom_token and clock.now() < self._claim_deadline:
            await run_script(self._client, _RELEASE_SCRIPT, self._key, self.token)


def decode_key(key: RedisKey) -> str:
    """*key* as the log tells it."""
    return key.decode(errors="backslashreplace") if isinstance(key, bytes) else str(key)


def _make_claim_token(token: bytes | None) -> bytes:
    """What nobody else can have in the key; whose it is shows."""
    unique = uuid.uuid4().hex.encode()
    return unique if token is None else token + b":claim:" + unique


async def release_lock(client: RedisClient, key: RedisKey, token: str | bytes) -> bool:
    """Whether *token* stood there; it does not any more.

    Cancellation: it goes on; waited for at most 1 s.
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
    # After a lost reply, the copy before this one will have done it.
    return bool(reply.value) or reply.was_retried


def _start_request(request: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """In a task of its own, so that no cancel reaches redis-py.

    It would hang up, and the request might still arrive, after what undoes it; and on Python 3.11
    it may swallow the cancel.
    """
    return asyncio.get_running_loop().create_task(request, name=f"aiodlock.redispy {name}")


async def _wait_for_request(request: asyncio.Task[T], *, deadline: float = math.inf) -> None:
    """Wait for it until *deadline*, an instant of the loop."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()
    request.add_done_callback(lambda _: wake(done))
    await (done if deadline == math.inf else sleep(done, deadline - loop.time()))


async def _wait_for_result(request: asyncio.Task[T]) -> T:
    await asyncio.wait((request,))
    return request.result()
