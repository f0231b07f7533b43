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
from ..._core.interface.backend import Waiter
from ..._core.interface.messages import Refused
from ..._core.lock import Lock, get_inspector
from .job import COOLDOWN_TOLERANCE_S

_MIN_CHECK_INTERVAL_S: Final = 1.0
_MAX_CHECK_INTERVAL_S: Final = 30.0
_MIN_EVERY_TO_REST_S: Final = 10.0  # A more frequent job would save almost no polls.


class CooldownWatcher:
    """Reads the cooldown between a job's runs periodically, for two purposes.

    It lets the job's waiter rest, on a backend that allows this. The waiter then sends no polls,
    which are writes, until shortly before the cooldown ends. This class wakes it earlier if the
    cooldown has been broken or replaced, or cannot be read.

    It also ends a cooldown early after `every` has been reduced. If a deployment changes `every`
    from a day to an hour, the job could otherwise still wait a day for its next run. One check at
    startup is not enough, because during a rolling deployment an old instance can set another long
    cooldown at any time.
    """

    def __init__(self, lock: Lock, every: float) -> None:
        self._lock = lock
        self._every = every
        self._cooldown_value: str | None = None
        self._due_at = math.inf
        self._resting: Waiter | None = None
        # When the resting waiter expects the cooldown to end. This is on the loop's clock, like the
        # waiter's timer, so that a check also notices if the machine has been suspended.
        self._expected_end = math.inf

    def start_rest(self, waiter: Waiter, refused: Refused, waited_s: float) -> float:
        """Return how long `waiter` may sleep before it must join the queue for the next run."""
        self._resting = None
        if self._every < _MIN_EVERY_TO_REST_S:
            return 0.0
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return 0.0
        # Whoever has waited longest joins first, so that the instances still take turns. This head
        # start is 1 s after a minute, and 3 s after two days.
        head_start_s = math.log1p(waited_s) / 4
        rest_s = refused.ttl_left - COOLDOWN_TOLERANCE_S - head_start_s
        if rest_s <= 0:
            return 0.0
        self._resting = waiter
        self._expected_end = asyncio.get_running_loop().time() + refused.ttl_left
        return rest_s

    def _end_rest(self) -> None:
        if self._resting is not None:
            self._resting.wake()
            self._resting = None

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
        # Stop on RuntimeError, which means that the client has been closed.
        with contextlib.suppress(RuntimeError):
            while True:
                delay = interval
                try:
                    delay = min(interval, await self._check_cooldown())
                except LockError:
                    self._end_rest()  # The waiter then gets the same error, and reports it.
                await asyncio.sleep(delay)

    async def _check_cooldown(self) -> float:
        """Wake the waiter if the cooldown has changed, and end it if it has outlasted `every`.

        Returns:
            The number of seconds to wait before calling this method again. Infinity if there is
            nothing left to do, because the cooldown is over or will end on time by itself.
        """
        snapshot = await get_inspector(self._lock).fetch_snapshot()
        holder = next(iter(snapshot.holders), None)
        now = clock.now()
        if holder is None or not tokens.is_cooldown(holder.value):
            self._cooldown_value = None
            self._end_rest()
            return math.inf
        ttl_left = holder.ttl_left or 0.0
        ends_at = asyncio.get_running_loop().time() + ttl_left
        if abs(ends_at - self._expected_end) > COOLDOWN_TOLERANCE_S:
            self._end_rest()  # This is another cooldown, or a clock has drifted.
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
        self._end_rest()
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
