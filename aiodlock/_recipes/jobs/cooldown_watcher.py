"""Watches the cooldown between the runs of a job that has `every`."""

import asyncio
import contextlib
import math
import sys
from collections.abc import AsyncIterator
from typing import Final

from ..._core.base import clock
from ..._core.base.logs import logger
from ..._core.base.tasks import can_await_during_exit, cancel_and_wait_shielded
from ..._core.errors import LockError
from ..._core.interface import tokens
from ..._core.lock import Lock, get_inspector
from .job import COOLDOWN_TOLERANCE_S

_MIN_CHECK_INTERVAL_S: Final = 1.0
_MAX_CHECK_INTERVAL_S: Final = 30.0


class CooldownWatcher:
    """Ends a job's cooldown early after the job's `every` interval has been reduced.

    After each run, a job's lock stays in cooldown until the next run is due. Suppose that a
    deployment changes `every` from a day to an hour. Without this class, the job could still wait a
    day for its next run. This class checks the cooldown periodically, not just at startup, because
    during a rolling deployment an old instance can set another long cooldown at any time.
    """

    def __init__(self, lock: Lock, every: float) -> None:
        self._lock = lock
        self._every = every
        self._cooldown_value: str | None = None
        self._due_at = math.inf

    @contextlib.asynccontextmanager
    async def run_in_background(self) -> AsyncIterator[None]:
        """Check the cooldown periodically in the background until the `async with` block exits."""
        task = asyncio.create_task(self._run(), name=f"aiodlock cooldown {self._lock.name!r}")
        try:
            yield
        finally:
            if can_await_during_exit(sys.exception()):
                await cancel_and_wait_shielded(task)

    async def _run(self) -> None:
        interval = min(max(self._every, _MIN_CHECK_INTERVAL_S), _MAX_CHECK_INTERVAL_S)
        # Ignore lock errors here, because the job itself gets the same errors and reports them.
        # Stop on RuntimeError, which means that the client has been closed.
        with contextlib.suppress(RuntimeError):
            while True:
                delay = interval
                with contextlib.suppress(LockError):
                    due_in = await self._end_cooldown_if_run_is_due()
                    delay = min(interval, due_in)
                await asyncio.sleep(delay)

    async def _end_cooldown_if_run_is_due(self) -> float:
        """End the lock's cooldown early if `every` seconds have passed since the last run began.

        Returns:
            The number of seconds to wait before calling this method again. Infinity if there is
            nothing left to do, because the cooldown is over or will end on time by itself.
        """
        snapshot = await get_inspector(self._lock).fetch_snapshot()
        holder = next(iter(snapshot.holders), None)
        now = clock.now()
        if holder is None or not tokens.is_cooldown(holder.value):
            self._cooldown_value = None
            return math.inf
        ttl_left = holder.ttl_left or 0.0
        if holder.value != self._cooldown_value:
            # The next run is due `every` seconds after the last run started. If that start time is
            # uncertain, count from now, so that the next run is never early. It is uncertain in
            # three cases:
            # - etcd does not record when a lock was acquired.
            # - With Redlock, the clocks of the nodes may differ.
            # - If a reply is lost, a run can start up to one TTL after the lock was acquired. That
            #   may have happened if the cooldown ends within `every + ttl` of the acquisition.
            age = holder.held_for or 0.0
            if snapshot.votes or age + ttl_left <= self._every + self._lock.ttl:
                age = 0.0
            self._cooldown_value = holder.value
            self._due_at = now - age + self._every
        due_in = max(0.0, self._due_at - now)
        if ttl_left <= due_in + COOLDOWN_TOLERANCE_S:
            return math.inf
        if due_in > 0:
            return due_in
        self._cooldown_value = None
        # Force-release the lock only if it still stores the value that marks this cooldown. If a
        # new run has started meanwhile, the value is different, so that run is not interrupted.
        was_removed = await get_inspector(self._lock).break_lease(holder.value)
        if was_removed:
            logger.warning(
                "Job %r runs every %g s, but its previous run used a longer interval, or the "
                "server's clock was set back. This instance ended that interval %.0f s early so "
                "that the next run can start. No action is needed.",
                self._lock.name,
                self._every,
                ttl_left,
                extra={"lock_name": self._lock.name},
            )
        return math.inf
