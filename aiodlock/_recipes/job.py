"""Work that one instance at a time runs, again and again, for as long as the service lives.

How to think about it: a job is a lock, acquired anew for each run. What holds the next run back,
until it is due or a failed one may be tried again, is the name itself: its release leaves it taken
for so long, by nobody. So no instance has to live until then, or to know of the others.

The work has a task of its own. So what it raises is the work's, also where that is a cancel; and a
cancel that reaches `Job.run` is its caller's, or says that the lease is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import math
import random
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

from .._core import clock
from .._core import tokens as names
from .._core.backend import Refused
from .._core.controller import Hold
from .._core.errors import LeaseLostError, LostReason, NotAllowedError
from .._core.lease import Lease, hold_of
from .._core.lock import Lock
from .._core.options import Backoff
from .._core.policy import Kind
from .._core.tasks import outlast
from .decorators import get_signature
from .standby import COOLDOWN_TOLERANCE_S, AccessBackoff, CooldownLimiter, StandbyKind

_log = logging.getLogger("aiodlock")

_ROUNDING_S: Final = 0.01  # Servers report the remaining TTL in whole milliseconds.

Work: TypeAlias = Callable[[Lease], Coroutine[Any, Any, object]]


class Job:
    """What `LockClient.run` runs, on this instance.

    Args:
        make_lock: Creates the job's lock, of the given kind.
        work: Runs under it.
        every: Seconds from start to start; None: the work goes on, until it returns.
        retry: The pauses after failures in a row.
        max_hold: Seconds that a run may take, or None.
    """

    def __init__(
        self,
        make_lock: Callable[[Kind], Lock],
        work: Work,
        *,
        every: float | None,
        retry: Backoff,
        max_hold: float | None,
    ) -> None:
        self._lock = make_lock(StandbyKind(self._on_refused))
        self._work = work
        if every is not None:
            allowed = "every (None: the work goes on until it returns)"
            every = clock.seconds(allowed, every, minimum=0.1, maximum=clock.TTL_MAX_S)
        self._every = every
        self._retry = checked_retry(retry)
        self._max_hold = max_hold
        self._failures = 0  # In a row, here: each instance counts its own.
        self._pending_cooldown = -math.inf  # The end of a cooldown that the server may not have.
        self._has_connected = self._has_warned = False
        self._has_succeeded = False  # Whether the work completed in the current turn.

    async def run(self) -> None:
        """Run until cancelled or, without `every`, until the work returns."""
        name = self._lock.name
        backoff = AccessBackoff(name)
        try:
            async with self._limit_cooldowns():
                while self._every is not None or not self._has_succeeded:
                    try:
                        await self._take_turn()
                    except LeaseLostError as lost:
                        self._log_loss(lost)
                    except NotAllowedError as error:
                        if not self._has_connected:
                            raise
                        await backoff.wait(error)
        except Exception as error:
            # A job usually runs in a task that is not awaited until shutdown.
            _log.error("Job %r stopped: %s", name, error, extra={"lock_name": name})
            raise

    def _limit_cooldowns(self) -> contextlib.AbstractAsyncContextManager[None]:
        if self._every is None:
            return contextlib.nullcontext()
        return CooldownLimiter(self._lock, self._every).running()

    async def _take_turn(self) -> None:
        """Acquire the lock, then run the work or store the cooldown of the previous run."""
        self._has_succeeded = False
        async with self._lock as lease:
            self._has_connected, hold = True, hold_of(lease)
            if clock.now() < self._pending_cooldown:
                hold.keep(self._pending_cooldown)
            else:
                await self._run_once(lease)
            was_released_by_work = lease.state == "released"
        if hold.is_release_confirmed and not was_released_by_work:
            self._pending_cooldown = -math.inf  # From now on, break_lock() starts the next run.

    def _log_loss(self, lost: LeaseLostError) -> None:
        if self._has_succeeded:
            fields = {"lock_name": lost.name, "lock_reason": lost.reason.name}
            _log.warning("Job %r finished without its lease: %s", lost.name, lost, extra=fields)
        else:
            tell_cut_off(lost)

    def _on_refused(self, refused: Refused) -> None:
        self._has_connected = True
        if refused.ttl_left is None or not names.is_cooldown(refused.value):
            return
        if clock.now() + refused.ttl_left + _ROUNDING_S >= self._pending_cooldown:
            self._pending_cooldown = -math.inf  # A retried release or another instance stored it.
        is_too_long = refused.ttl_left > self._retry.maximum + COOLDOWN_TOLERANCE_S
        if self._every is None and is_too_long and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "Job %r is delayed for %.0f s by an earlier `every` or `hold_at_least`; "
                "use `aiodlock break` to start it now",
                self._lock.name,
                refused.ttl_left,
                extra={"lock_name": self._lock.name},
            )

    async def _call_work(self, lease: Lease) -> None:
        await self._work(lease)
        if self._every is None and hold_of(lease).validity.reason is not None:
            lease.check()  # A leader that returns because its lease was lost has not finished.

    async def _run_once(self, lease: Lease) -> None:
        """Run the work and schedule the next run. The work has ended even if this raises.

        Cancelled before that, it is not done, and its name is free at once.
        """
        started_at, cancelled = clock.now(), None
        working = asyncio.create_task(self._call_work(lease), name=f"aiodlock job {lease.name!r}")
        try:
            await asyncio.wait((working,), timeout=self._max_hold)
        except asyncio.CancelledError as cancel:
            cancelled = cancel
        is_late = cancelled is None and not working.done()
        if was_cut := working.cancel():
            cancelled = await self._wait_for_end(working) or cancelled
        error = _error_of(working)
        if is_late:
            late = TimeoutError(f"it took longer than max_hold, {self._max_hold:g} s")
            late.__cause__, error = error, late
        hold = hold_of(lease)
        is_cut_off = was_cut and cancelled is not None
        if isinstance(error, LeaseLostError) and not hold.validity.is_open:
            is_cut_off = True  # It found the loss by itself.
        elif error is not None and not (is_cut_off and isinstance(error, asyncio.CancelledError)):
            _tell(hold, error)
        if not is_cut_off:
            self._keep_name(hold, started_at, has_failed=error is not None)
            self._has_succeeded = error is None
        elif hold.validity.reason not in (None, LostReason.CLOSED):
            # Back off, in case the work itself causes the loss by blocking the event loop.
            self._keep_name(hold, started_at, has_failed=True)
        if cancelled is not None:
            raise cancelled

    def _keep_name(self, hold: Hold, started_at: float, *, has_failed: bool) -> None:
        """Until the next run is due; or may try again, where this one failed."""
        now = clock.now()
        next_at = math.inf if self._every is None else started_at + self._every
        if not has_failed or now - started_at > self._retry.maximum:
            self._failures = 0
        if has_failed:
            next_at = min(next_at, now + self._retry.pause(self._failures, random.random()))
            self._failures += 1
        if next_at < math.inf:
            self._hold_back(hold, next_at)

    def _hold_back(self, hold: Hold, next_at: float) -> None:
        """Let no run begin before that instant."""
        hold.keep(next_at)
        self._pending_cooldown = next_at

    async def _wait_for_end(self, working: asyncio.Task[object]) -> asyncio.CancelledError | None:
        """Of work that was cancelled, however long it takes; the cancel that came meanwhile."""
        return await outlast(working, within=math.inf)


def tell_cut_off(lost: LeaseLostError) -> None:
    """That the work ended with its lease."""
    fields = {"lock_name": lost.name, "lock_reason": lost.reason.name}
    _log.warning("the work of %r was cut off: %s", lost.name, lost, extra=fields)


def _tell(hold: Hold, error: BaseException) -> None:
    fields, validity = hold.log_fields, hold.validity
    _log.error("the work of %r failed: %s", hold.name, error, exc_info=error, extra=fields)
    if validity.is_open and validity.observed is not None:
        validity.observed.failed(error, validity.left)


def _error_of(ended: asyncio.Task[object]) -> BaseException | None:
    try:
        return ended.exception()
    except asyncio.CancelledError as error:
        return error


def check_async(function: Any, taker: str, gets: str, count: int) -> None:
    """Return if *function* is async, and takes *count* arguments; the rest is for the error."""
    if not any(map(inspect.iscoroutinefunction, (function, type(function).__call__))):
        raise TypeError(
            f"{taker} takes an async function, which gets {gets}; from there, call one that blocks "
            f"by `await aiodlock.run_in_thread(...)`; got {function!r}"
        )
    try:
        get_signature(function).bind(*[None] * count)
    except TypeError as error:
        raise TypeError(f"{taker} calls {function!r} with {gets}: {error}") from None


def checked_retry(retry: object) -> Backoff:
    """*retry* if it can give the pauses after failures."""
    if not isinstance(retry, Backoff):
        raise TypeError(f"retry must be a Backoff; got {retry!r}")
    return retry
