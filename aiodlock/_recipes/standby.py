"""Helpers for jobs and partitioners that handle denied access and outdated cooldowns."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import AsyncIterator, Callable
from typing import Final

from .._core import clock, tokens
from .._core.backend import Refused
from .._core.errors import LockError, NotAllowedError
from .._core.lock import Lock
from .._core.options import Backoff
from .._core.policy import LockPolicy
from .._core.tasks import can_await, wait_shielded

_log = logging.getLogger("aiodlock")

# A cooldown can appear up to this much longer than it was set, because of latency and because etcd
# rounds TTLs to whole seconds.
COOLDOWN_TOLERANCE_S: Final = 3.0
_MIN_CHECK_INTERVAL_S: Final = 1.0
_MAX_CHECK_INTERVAL_S: Final = 30.0
_DENIED_BACKOFF: Final = Backoff(initial=0.5, maximum=5)
_DENIED_LOG_INTERVAL_S: Final = 60.0


class StandbyPolicy(LockPolicy):
    """An exclusive lock that reports each refused attempt to a callback."""

    def __init__(self, callback: Callable[[Refused], None]) -> None:
        self._callback = callback

    def on_refused(self, refused: Refused) -> None:
        self._callback(refused)


class AccessBackoff:
    """Delays retries while the server denies access, as during a credential rotation."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._denials = 0
        self._log_after = -math.inf

    async def wait(self, error: NotAllowedError) -> None:
        """Sleep before the next attempt. Once a minute, log the error and restart the backoff."""
        if clock.now() >= self._log_after:
            self._log_after, self._denials = clock.now() + _DENIED_LOG_INTERVAL_S, 0
            fields = {"lock_name": self._name}
            _log.error("Access to %r was denied; retrying: %s", self._name, error, extra=fields)
        await asyncio.sleep(_DENIED_BACKOFF.pause(self._denials, random.random()))
        self._denials += 1


class StaleCooldownMonitor:
    """Ends a cooldown that was stored with a longer `every` than this instance uses.

    The check is repeated because, during a rolling deployment, an old instance can store another
    long cooldown at any time.
    """

    def __init__(self, lock: Lock, every: float) -> None:
        self._lock = lock
        self._every = every
        self._cooldown_value: str | None = None
        self._due_at = math.inf

    @contextlib.asynccontextmanager
    async def run_in_background(self) -> AsyncIterator[None]:
        """Check for outdated cooldowns in a background task until the block ends."""
        task = asyncio.create_task(self._run(), name=f"aiodlock cooldown {self._lock.name!r}")
        is_await_allowed = True
        try:
            yield
        except BaseException as error:
            is_await_allowed = can_await(error)
            raise
        finally:
            if (
                is_await_allowed
                and task.cancel()
                and (cancelled := await wait_shielded(task, timeout=math.inf))
            ):
                raise cancelled

    async def _run(self) -> None:
        interval = min(max(self._every, _MIN_CHECK_INTERVAL_S), _MAX_CHECK_INTERVAL_S)
        # Suppress errors here, because the job runs into the same ones and reports them.
        # RuntimeError means that the client is closed.
        with contextlib.suppress(RuntimeError):
            while True:
                delay = interval
                with contextlib.suppress(LockError):
                    delay = min(interval, await self._end_overdue_cooldown())
                await asyncio.sleep(delay)

    async def _end_overdue_cooldown(self) -> float:
        """End an overdue cooldown. Return the seconds until one is due, or infinity."""
        snapshot = await self._lock._inspect()  # noqa: SLF001 - inspect() hides the stored value
        holder, now = next(iter(snapshot.holders), None), clock.now()
        if holder is None or not tokens.is_cooldown(holder.value):
            self._cooldown_value = None
            return math.inf
        ttl_left = holder.ttl_left or 0.0
        if holder.value != self._cooldown_value:
            # If the start time of the last run is uncertain, count from now, which is never too
            # early. There are three such cases: etcd does not record the time, the clocks of a
            # quorum may differ, and after a lost reply a run can start up to a TTL after its grant.
            age = holder.held_for or 0.0
            if snapshot.votes or age + ttl_left <= self._every + self._lock.ttl:
                age = 0.0
            self._cooldown_value, self._due_at = holder.value, now - age + self._every
        due_in = max(0.0, self._due_at - now)
        if ttl_left <= due_in + COOLDOWN_TOLERANCE_S:
            return math.inf
        if due_in > 0:
            return due_in
        self._cooldown_value = None
        # No lease has the owner token of a cooldown, so this cannot break a running job.
        if await self._lock._break_lease(holder.value):  # noqa: SLF001
            _log.warning(
                "Job %r is due with every=%g; ended an earlier cooldown that had %.0f s left",
                self._lock.name,
                self._every,
                ttl_left,
                extra={"lock_name": self._lock.name},
            )
        return math.inf
