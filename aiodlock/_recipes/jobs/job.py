"""Jobs, which run a function repeatedly on one instance of a service at a time.

An instance acquires the job's lock for each run. When it releases the lock, it can set a cooldown,
which is a period during which no instance can acquire the lock. The cooldown lasts until the next
run is due or, after a failure, until the run should be retried. The schedule is therefore stored on
the server, so no instance has to stay alive or know about the others.

A `Job` has no schedule of its own. `JobRunner` runs it once or at an interval, and `CronRunner` (in
`cron/runner.py`) runs it on a cron schedule. Either is driven by `run_job`, which ends at the first
error that the runner does not handle, or by a `BackgroundJob`, which tries again.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta, tzinfo
from typing import Final, NamedTuple, TypedDict

from ..._core.base import clock
from ..._core.base.logs import logger
from ..._core.base.validation import to_seconds, validate_seconds
from ..._core.errors import LeaseLostError, PermissionDeniedError, ServerUnreachableError
from ..._core.holding.lease import Lease, get_controller
from ..._core.holding.scope import STOP_GRACE_S
from ..._core.interface import tokens
from ..._core.interface.messages import Refused
from ..._core.lock import Lock
from ..._core.options import Backoff, ResolvedOptions
from ..._core.runtime import ClientRuntime
from ..signatures import adapt_to_take_lease
from ..standby import (
    ACCESS_DENIED_MESSAGE,
    COOLDOWN_TOLERANCE_S,
    CooldownShortener,
    ErrorBackoff,
    JobPolicy,
)
from ..work import FailureBackoff, RunOutcome, run_work, validate_retry
from .remembered_cooldown import RememberedCooldown

# The tolerance for comparing expiry times. The server rounds TTLs to whole milliseconds, so 10 ms
# covers the rounding error with a wide margin.
_TTL_ROUNDING_S: Final = 0.01
DEFAULT_RETRY: Final = Backoff(initial=1, factor=2, maximum=60)


class JobOptions(TypedDict, total=False):
    """The options of a job. `LockClient.run_job` describes them."""

    every: float | timedelta | None
    cron: str | None
    timezone: str | tzinfo | None
    misfire_grace: float | timedelta | None
    retry: Backoff
    ttl: float | timedelta | None
    max_hold: float | timedelta | None


class Job:
    """The lock and the function of a job.

    `method_name` is the method that the user called, for error messages. The other arguments are
    those of `LockClient.run_job`.
    """

    def __init__(
        self,
        get_or_create_runtime: Callable[[], ClientRuntime],
        name: str,
        options: ResolvedOptions,
        work: object,
        retry: Backoff,
        method_name: str,
    ) -> None:
        self.get_or_create_runtime = get_or_create_runtime
        self.request_timeout = options.request_timeout
        # `run_work` cancels a run after `max_hold`. The lease outlasts the time that the run then
        # has for its cleanup by one TTL, so that the lock is still held while the run exits.
        max_hold = options.max_hold
        self._max_hold = max_hold
        if max_hold is not None:
            options = replace(options, max_hold=max_hold + STOP_GRACE_S + options.ttl)
        options = replace(options, is_standby=True, is_supervised=True)
        policy = JobPolicy(self._on_refused)
        self.lock = Lock(get_or_create_runtime, name, options, policy)
        self._work = adapt_to_take_lease(
            work, f"{method_name}()", "one argument (the lease) or no arguments", 0
        )
        self._retry = validate_retry(retry)
        self.backoff = FailureBackoff(retry)
        self._access_denied_backoff = ErrorBackoff(name, ACCESS_DENIED_MESSAGE)
        # The end time of the last cooldown that this instance requested. The request may get lost,
        # so keep this value for a retry until the server confirms the cooldown.
        self._pending_cooldown_until = -math.inf
        self._has_connected = False
        self.has_succeeded = False  # Whether `work` succeeded in the current turn.
        # True from the call of `work` until its outcome is recorded and the lock is released.
        self.is_in_run = False
        self.is_stopping = False  # Whether the runner must return instead of taking another turn.
        self.should_warn_about_long_cooldown = True
        self.on_response: Callable[[], None] = lambda: None  # The lock was granted or refused.
        self.on_refused: Callable[[Refused], None] = lambda _: None

    async def take_turn(self, use_lease: Callable[[Lease], Awaitable[None]]) -> None:
        """Acquire the lock, call `use_lease`, and release the lock.

        If the lease is lost, or the server denies access that it allowed earlier, log the error and
        return, so that the caller tries again.

        After a run, the lock is released with a cooldown, which keeps it unavailable until the next
        run is due. If the release fails, the server may not have stored the cooldown, so this
        method may acquire the lock again before the next run is due. In that case, it skips
        `use_lease` and only sets the cooldown again.
        """
        self.has_succeeded = False
        try:
            async with self.lock as lease:
                self._has_connected = True
                self.on_response()
                controller = get_controller(lease)
                if clock.now() < self._pending_cooldown_until:
                    controller.releaser.set_cooldown(self._pending_cooldown_until)
                else:
                    await use_lease(lease)
                was_released_by_work = lease.state == "released"
            if controller.releaser.is_confirmed and not was_released_by_work:
                # The server has stored the cooldown, so forget the local copy. Otherwise this
                # instance would restore the cooldown after a user removed it with break_lock().
                self._pending_cooldown_until = -math.inf
        except LeaseLostError:
            pass  # The lease's controller has reported the loss.
        except PermissionDeniedError as error:
            if not self._has_connected:
                raise
            self.is_in_run = False
            await self._access_denied_backoff.wait(error)
        finally:
            self.is_in_run = False

    async def run_work(
        self, lease: Lease, *, must_keep_lease: bool, overdue_after: float | None
    ) -> RunOutcome:
        """Call the job's function once. See `work.run_work`.

        Log a warning if the run lasts `overdue_after` seconds. The other instances only see a busy
        lock, so nothing else would reveal that a hung run has stopped the schedule.
        """
        self.is_in_run = True
        with contextlib.ExitStack() as stack:
            if overdue_after is not None:
                loop = asyncio.get_running_loop()
                timer = loop.call_later(overdue_after, self._warn_overdue, overdue_after)
                stack.callback(timer.cancel)
            outcome = await run_work(
                lease, self._work, must_keep_lease=must_keep_lease, max_hold=self._max_hold
            )
        self.has_succeeded = outcome.status == "succeeded"
        return outcome

    def delay_next_run(self, lease: Lease, next_run_at: float) -> None:
        """Prevent every instance from starting a run before `next_run_at`."""
        get_controller(lease).releaser.set_cooldown(next_run_at)
        self._pending_cooldown_until = next_run_at

    def log_fatal_error(self, error: Exception) -> None:
        """Log an exception that ends the job."""
        name = self.lock.name
        logger.error("Job %r stopped: %s", name, error, extra={"lock_name": name})

    def _warn_overdue(self, seconds: float) -> None:
        logger.warning(
            "Job %r is still running after %.1f s, and its next run is overdue. No instance can "
            "start the job until this run ends. To cancel runs that hang, use 'max_hold'.",
            self.lock.name,
            seconds,
            extra={"lock_name": self.lock.name},
        )

    def _on_refused(self, refused: Refused) -> None:
        self._has_connected = True
        self.on_response()
        self.on_refused(refused)
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return
        if clock.now() + refused.ttl_left + _TTL_ROUNDING_S >= self._pending_cooldown_until:
            # The server's cooldown ends no earlier than the one that this instance requested, so
            # there is no need to resend the request.
            self._pending_cooldown_until = -math.inf
        is_too_long = refused.ttl_left > self._retry.maximum + COOLDOWN_TOLERANCE_S
        if is_too_long and self.should_warn_about_long_cooldown:
            self.should_warn_about_long_cooldown = False
            logger.warning(
                "Job %r is delayed for %.0f s, because its lock is in cooldown. A previous run "
                "used the 'every' or 'min_hold' option, which keeps the lock unavailable "
                "after it is released. To start the job now, end the cooldown with "
                "`aiodlock break`.",
                self.lock.name,
                refused.ttl_left,
                extra={"lock_name": self.lock.name},
            )


class Runner(NamedTuple):
    """A job, and the loop that decides when it runs.

    Attributes:
        job: The job.
        take_turns: Runs the job until it is stopped. After an error, it can be called again.
        is_scheduled: False for a continuous job, which has neither `every` nor `cron`.
    """

    job: Job
    take_turns: Callable[[], Awaitable[None]]
    is_scheduled: bool


async def run_job(runner: Runner) -> None:
    """Implement `LockClient.run_job`."""
    try:
        await runner.take_turns()
    except Exception as error:
        # A job usually runs in a task that is not awaited until shutdown, so the exception alone
        # could go unnoticed.
        runner.job.log_fatal_error(error)
        raise


class JobRunner:
    """Runs a job without a cron schedule.

    Args:
        job: The job to run.
        every: Seconds from the start of one run to the start of the next. If None, the job ends
            when its function returns.
    """

    def __init__(self, job: Job, every: float | timedelta | None) -> None:
        if every is not None:
            every = validate_seconds(
                "every", to_seconds(every), minimum=0.1, maximum=clock.MAX_TTL_S
            )
            job.should_warn_about_long_cooldown = False  # `CooldownShortener` ends it instead.
        self._job = job
        self._every = every
        self._cooldown = RememberedCooldown(
            job.get_or_create_runtime, job.lock.name, job.request_timeout
        )

    async def take_turns(self) -> None:
        """Run the job until it is stopped. A job without a schedule also ends once it succeeds."""
        if self._every is None:
            while not (self._job.has_succeeded or self._job.is_stopping):
                await self._job.take_turn(self._run_and_reschedule)
        else:
            self._job.on_refused = self._cooldown.on_refused
            async with CooldownShortener(self._job.lock, self._every).run_in_background():
                while not self._job.is_stopping:
                    await self._job.take_turn(self._run_if_due)

    async def _run_if_due(self, lease: Lease) -> None:
        """Run the job, unless its lock was free only because the server lost the cooldown."""
        try:
            next_run_at = await self._cooldown.reconcile()
        except ServerUnreachableError as error:
            fields = get_controller(lease).log_fields
            logger.warning("Job %r will try again: %s", lease.name, error, extra=fields)
            return
        if next_run_at is None:
            await self._run_and_reschedule(lease)
            return
        logger.info(
            "Job %r restores its schedule after a restart or failover of the server. The next run "
            "is due in %.0f s.",
            lease.name,
            next_run_at - clock.now(),
            extra=get_controller(lease).log_fields,
        )
        self._delay_next_run(lease, next_run_at)

    async def _run_and_reschedule(self, lease: Lease) -> None:
        """Run the job, and schedule the next run for `every` seconds after the start of this one.

        If this run fails, schedule a retry after the backoff delay instead, unless the regular run
        comes first. If it is interrupted, schedule nothing, so that another instance can run the
        job immediately.
        """
        fields = get_controller(lease).log_fields
        if self._every is None:
            logger.info("Job %r started on this instance", lease.name, extra=fields)
        # A run may outlast `every`, so the next one is overdue only after a second interval.
        outcome = await self._job.run_work(
            lease,
            must_keep_lease=self._every is None,
            overdue_after=None if self._every is None else 2 * self._every,
        )
        next_run_at = math.inf
        if self._every is not None and outcome.status != "interrupted":
            next_run_at = outcome.started_at + self._every
        retry_delay = self._job.backoff.record(outcome)
        if retry_delay is not None:
            next_run_at = min(next_run_at, clock.now() + retry_delay)
            if self._every is None:
                logger.info(
                    "Job %r backs off for up to %.1f s", lease.name, retry_delay, extra=fields
                )
        if next_run_at < math.inf:
            self._delay_next_run(lease, next_run_at)
        if outcome.cancelled is not None:
            raise outcome.cancelled

    def _delay_next_run(self, lease: Lease, next_run_at: float) -> None:
        self._job.delay_next_run(lease, next_run_at)
        self._cooldown.remember(next_run_at)
