"""Jobs, which run a function repeatedly on one instance of a service at a time.

An instance acquires the job's lock for each run. When it releases the lock, it can set a cooldown,
which is a period during which no instance can acquire the lock. The cooldown lasts until the next
run is due or, after a failure, until the run should be retried. The schedule is therefore stored on
the server, so no instance has to stay alive or know about the others. Jobs on a cron schedule use
the same loop, through the subclass in `cron/runner.py`.

The user's function (`work`) runs in its own task. This lets `JobRunner.run` tell two cases apart:
`work` raised an exception (even `CancelledError`), or the job itself was cancelled by the caller or
by the loss of the lease.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

from .._core import clock, tokens
from .._core.backend import Refused
from .._core.controller import LeaseController
from .._core.errors import LeaseLostError, LostReason, NotAllowedError
from .._core.lease import Lease, get_controller
from .._core.lock import Lock
from .._core.options import Backoff
from .._core.policy import LockPolicy
from .._core.tasks import wait_shielded
from .._core.validation import describe_value, validate_seconds
from .standby import (
    COOLDOWN_TOLERANCE_S,
    AccessDeniedBackoff,
    CooldownShortener,
    RefusalCallbackPolicy,
)

_log = logging.getLogger("aiodlock")

# The tolerance for comparing expiry times. The server rounds TTLs to whole milliseconds, so 10 ms
# covers the rounding error with a wide margin.
_TTL_ROUNDING_S: Final = 0.01

JobFunction: TypeAlias = Callable[[Lease], Coroutine[Any, Any, object]]


class JobRunner:
    """Runs a job on this instance of the service. Implements `LockClient.run`.

    Args:
        make_lock: A function that creates the job's lock with the given policy.
        work: The function to run while the lock is held.
        every: Seconds from the start of one run to the start of the next. If None, the job ends
            when `work` returns.
        retry: The backoff that determines how long to wait after a failed run.
        max_hold: The time limit for one run in seconds, or None for no limit.
    """

    def __init__(
        self,
        make_lock: Callable[[LockPolicy], Lock],
        work: JobFunction,
        *,
        every: float | None,
        retry: Backoff,
        max_hold: float | None,
    ) -> None:
        self._lock = make_lock(RefusalCallbackPolicy(self._on_refused))
        self._work = work
        if every is not None:
            every = validate_seconds("every", every, minimum=0.1, maximum=clock.MAX_TTL_S)
        self._every = every
        self._is_recurring = every is not None
        self._retry = validate_retry(retry)
        self._max_hold = max_hold
        self._consecutive_failures = 0  # Only failures on this instance are counted.
        # The end time of the last cooldown that this instance requested. The request may get lost,
        # so keep this value for a retry until the server confirms the cooldown.
        self._pending_cooldown_until = -math.inf
        self._has_connected = self._has_warned = False
        self._has_succeeded = False  # Whether `work` succeeded in the current run.

    async def run(self) -> None:
        """Run the job until cancelled. A job without a schedule also ends once `work` succeeds."""
        name = self._lock.name
        backoff = AccessDeniedBackoff(name)
        try:
            async with self._make_cooldown_shortener_context():
                while self._is_recurring or not self._has_succeeded:
                    try:
                        await self._acquire_and_run()
                    except LeaseLostError as lost_error:
                        self._log_lease_lost(lost_error)
                    except NotAllowedError as error:
                        if not self._has_connected:
                            raise
                        await backoff.wait(error)
        except Exception as error:
            # Log the error now. A job usually runs in a task that is not awaited until shutdown, so
            # the exception alone could go unnoticed.
            _log.error("Job %r stopped: %s", name, error, extra={"lock_name": name})
            raise

    def _make_cooldown_shortener_context(self) -> contextlib.AbstractAsyncContextManager[None]:
        if self._every is None:
            return contextlib.nullcontext()
        return CooldownShortener(self._lock, self._every).run_in_background()

    async def _acquire_and_run(self) -> None:
        """Acquire the lock and run `work` once.

        After a run, the lock is released with a cooldown, which keeps it unavailable until the next
        run is due. If the release fails, the server may not have stored the cooldown, so this
        method may acquire the lock again before the next run is due. In that case, it skips `work`
        and only sets the cooldown again.
        """
        self._has_succeeded = False
        async with self._lock as lease:
            self._has_connected, controller = True, get_controller(lease)
            if clock.now() < self._pending_cooldown_until:
                controller.set_cooldown(self._pending_cooldown_until)
            else:
                await self._use_lease(lease)
            was_released_by_work = lease.state == "released"
        if controller.is_release_confirmed and not was_released_by_work:
            # The server has stored the cooldown, so forget the local copy. Otherwise this instance
            # would restore the cooldown after a user removed it with break_lock().
            self._pending_cooldown_until = -math.inf

    async def _use_lease(self, lease: Lease) -> None:
        await self._run_and_reschedule(lease)

    def _log_lease_lost(self, lost_error: LeaseLostError) -> None:
        if self._has_succeeded:
            fields = {"lock_name": lost_error.name, "lock_reason": lost_error.reason.name}
            _log.warning(
                "Job %r finished after losing its lease: %s",
                lost_error.name,
                lost_error,
                extra=fields,
            )
        else:
            log_job_interrupted(lost_error)

    def _on_refused(self, refused: Refused) -> None:
        self._has_connected = True
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return
        if clock.now() + refused.ttl_left + _TTL_ROUNDING_S >= self._pending_cooldown_until:
            # The server's cooldown ends no earlier than the one that this instance requested, so
            # there is no need to resend the request.
            self._pending_cooldown_until = -math.inf
        is_too_long = refused.ttl_left > self._retry.maximum + COOLDOWN_TOLERANCE_S
        if self._every is None and is_too_long and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "Job %r is delayed for %.0f s, because its lock is in cooldown. A previous run "
                "used the 'every' or 'hold_at_least' option, which keeps the lock unavailable "
                "after it is released. To start the job now, end the cooldown with "
                "`aiodlock break`.",
                self._lock.name,
                refused.ttl_left,
                extra={"lock_name": self._lock.name},
            )

    async def _call_work(self, lease: Lease) -> None:
        await self._work(lease)
        if not self._is_recurring and get_controller(lease).lost_reason is not None:
            lease.check()  # Raise LeaseLostError, so that the run does not count as a success.

    async def _run_and_reschedule(self, lease: Lease) -> None:
        """Run `work` and schedule the next run. Never return while `work` is still running.

        If the caller cancels this method before `work` finishes, the usual wait between runs is
        skipped, so another instance can run the job immediately. If the lease is lost, the job
        backs off as if the run had failed.
        """
        started_at, cancelled = clock.now(), None
        work_task = asyncio.create_task(self._call_work(lease), name=f"aiodlock job {lease.name!r}")
        try:
            await asyncio.wait((work_task,), timeout=self._max_hold)
        except asyncio.CancelledError as cancel_error:
            cancelled = cancel_error
        has_timed_out = cancelled is None and not work_task.done()
        if was_cancelled := work_task.cancel():
            cancelled = await self._wait_for_cancelled_work(work_task) or cancelled
        error = _get_task_error(work_task)
        if has_timed_out:
            timeout_error = TimeoutError(f"Timed out after max_hold={self._max_hold:g} s")
            timeout_error.__cause__, error = error, timeout_error
        controller = get_controller(lease)
        is_interrupted = was_cancelled and cancelled is not None
        if isinstance(error, LeaseLostError) and not controller.is_active:
            # `work` stopped because it noticed that the lease was lost. That is not a job failure.
            is_interrupted = True
        elif error is not None and not (
            is_interrupted and isinstance(error, asyncio.CancelledError)
        ):
            _report_job_failure(controller, error)
        if not is_interrupted:
            self._schedule_next_run(controller, started_at, has_failed=error is not None)
            self._has_succeeded = error is None
        elif controller.lost_reason not in (None, LostReason.CLOSED):
            # The lease was lost, so back off as if the run had failed. `work` may have caused the
            # loss by blocking the event loop. In that case, an immediate retry would lose the lease
            # again.
            self._schedule_next_run(controller, started_at, has_failed=True)
        if cancelled is not None:
            raise cancelled

    def _schedule_next_run(
        self, controller: LeaseController, started_at: float, *, has_failed: bool
    ) -> None:
        """Schedule the next run for `every` seconds after `started_at`, if `every` is set.

        If this run failed, schedule a retry after the backoff delay instead, unless the regular run
        comes first.
        """
        now = clock.now()
        next_run_at = math.inf if self._every is None else started_at + self._every
        if not has_failed or now - started_at > self._retry.maximum:
            self._consecutive_failures = 0
        if has_failed:
            next_run_at = min(
                next_run_at, now + self._retry.pause(self._consecutive_failures, random.random())
            )
            self._consecutive_failures += 1
        if next_run_at < math.inf:
            self._delay_next_run(controller, next_run_at)

    def _delay_next_run(self, controller: LeaseController, next_run_at: float) -> None:
        """Prevent every instance from starting a run before `next_run_at`."""
        controller.set_cooldown(next_run_at)
        self._pending_cooldown_until = next_run_at

    async def _wait_for_cancelled_work(
        self, work_task: asyncio.Task[object]
    ) -> asyncio.CancelledError | None:
        """Wait, without a time limit, for the cancelled `work_task` to end.

        If the calling task is cancelled during the wait, return the `CancelledError` instead of
        raising it. Otherwise return None.
        """
        return await wait_shielded(work_task, timeout=math.inf)


def log_job_interrupted(lost_error: LeaseLostError) -> None:
    """Log that a job's work was interrupted because its lease was lost."""
    fields = {"lock_name": lost_error.name, "lock_reason": lost_error.reason.name}
    _log.warning("Job %r was interrupted: %s", lost_error.name, lost_error, extra=fields)


def _report_job_failure(controller: LeaseController, error: BaseException) -> None:
    fields = controller.log_fields
    _log.error("Job %r failed: %s", controller.name, error, exc_info=error, extra=fields)
    controller.emit_job_failed(error)


def _get_task_error(task: asyncio.Task[object]) -> BaseException | None:
    try:
        return task.exception()
    except asyncio.CancelledError as error:
        return error


def validate_retry(retry: object) -> Backoff:
    """Return `retry` if it is a `Backoff`; otherwise raise TypeError."""
    if not isinstance(retry, Backoff):
        raise TypeError(f"'retry' must be a Backoff; got {describe_value(retry)}")
    return retry
