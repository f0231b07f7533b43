"""Jobs, which run a function repeatedly on one instance of a service at a time.

An instance acquires the job's lock for each run. When it releases the lock, it can set a cooldown,
which is a period during which no instance can acquire the lock. The cooldown lasts until the next
run is due or, after a failure, until the run should be retried. The schedule is therefore stored on
the server, so no instance has to stay alive or know about the others.

A `Job` has no schedule of its own. A `Runner` (see `runner.py`) decides when it runs.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta, tzinfo
from typing import Final, TypedDict

from ..._core.acquiring.policy import LockPolicy
from ..._core.base import clock
from ..._core.base.logs import logger
from ..._core.errors import LeaseLostError, PermissionDeniedError
from ..._core.holding.controller import LeaseController
from ..._core.holding.lease import Lease, get_controller
from ..._core.holding.scope import STOP_GRACE_S
from ..._core.interface import tokens
from ..._core.interface.messages import Refused
from ..._core.lock import Lock
from ..._core.options import Backoff, ResolvedOptions
from ..._core.runtime import ClientRuntime
from ..signatures import adapt_to_take_lease
from ..standby import ACCESS_DENIED_MESSAGE, ErrorBackoff
from ..work import FailureBackoff, RunOutcome, run_work, validate_retry
from .health import JobHealth
from .overdue import OverdueWarning

# The tolerance for comparing expiry times. The server rounds TTLs to whole milliseconds, so 10 ms
# covers the rounding error with a wide margin.
_TTL_ROUNDING_S: Final = 0.01
# The server may report a cooldown that is up to this much longer than the client requested, because
# of network latency and because etcd rounds TTLs to whole seconds.
COOLDOWN_TOLERANCE_S: Final = 3.0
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

    `method_name` is the method that the user called, for error messages. `health` is told about
    the job's runs. The other arguments are those of `LockClient.run_job`.
    """

    def __init__(
        self,
        get_or_create_runtime: Callable[[], ClientRuntime],
        name: str,
        options: ResolvedOptions,
        work: object,
        retry: Backoff,
        method_name: str,
        health: JobHealth,
    ) -> None:
        self.name = name
        self.health = health
        self.get_or_create_runtime = get_or_create_runtime
        self.request_timeout = options.request_timeout
        # `run_work` cancels a run after `max_hold`. The lease outlasts the time that the run then
        # has for its cleanup by one TTL, so that the lock is still held while the run exits.
        max_hold = options.max_hold
        self._max_hold = max_hold
        if max_hold is not None:
            options = replace(options, max_hold=max_hold + STOP_GRACE_S + options.ttl)
        self._options = replace(options, is_standby=True, is_supervised=True)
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
        self._has_warned_about_cooldown = False
        self.on_response: Callable[[], None] = lambda: None  # The lock was granted or refused.

    def create_lock(self, policy: LockPolicy) -> Lock:
        """Return the job's lock. `policy` must pass each refusal to `on_refused`."""
        return Lock(self.get_or_create_runtime, self.name, self._options, policy)

    async def take_turn(self, lock: Lock, use_lease: Callable[[Lease], Awaitable[None]]) -> None:
        """Acquire the job's `lock`, call `use_lease`, and release the lock.

        If the lease is lost, or the server denies access that it allowed earlier, log the error and
        return, so that the caller tries again.

        After a run, the lock is released with a cooldown, which keeps it unavailable until the next
        run is due. If the release fails, the server may not have stored the cooldown, so this
        method may acquire the lock again before the next run is due. In that case, it skips
        `use_lease` and only sets the cooldown again.
        """
        self.has_succeeded = False
        controller = None
        was_released_by_work = False
        try:
            async with lock as lease:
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
            if controller is not None and not was_released_by_work:
                self._warn_if_run_may_repeat(controller)

    async def run_continuously(self, lease: Lease) -> RunOutcome:
        """Call the function of a job without a schedule once. See `work.run_work`."""
        return await self._run_work(lease, must_keep_lease=True)

    async def run_on_schedule(
        self, lease: Lease, *, next_due_at: float, overdue_after: float, late_by: float = 0.0
    ) -> RunOutcome:
        """Call the function of a scheduled job once. See `work.run_work`.

        Args:
            lease: The lease of the current turn.
            next_due_at: The POSIX timestamp at which the run after this one is due.
            overdue_after: Seconds from now until the run after this one is overdue.
            late_by: Seconds since this run was due, if that is known.
        """
        # The run counts as hung once the next one is overdue. The allowance starts when this run
        # was due, so it includes the time that has passed since then.
        allowance_s = late_by + overdue_after
        if self._max_hold is not None:  # The user expects that a run can take this long.
            allowance_s = max(allowance_s, self._max_hold)
        self.health.on_run_started(allowance_s)
        with contextlib.closing(OverdueWarning(self.name, overdue_after, self._max_hold)):
            outcome = await self._run_work(lease, must_keep_lease=False)
        self.health.on_run_ended(next_due_at, has_failed=outcome.status == "failed")
        return outcome

    def delay_next_run(self, lease: Lease, next_run_at: float) -> None:
        """Prevent every instance from starting a run before `next_run_at`."""
        get_controller(lease).releaser.set_cooldown(next_run_at)
        self._pending_cooldown_until = next_run_at

    def log_fatal_error(self, error: Exception) -> None:
        """Log an exception that ends the job."""
        logger.error("Job %r stopped: %s", self.name, error, extra={"lock_name": self.name})

    def on_refused(self, refused: Refused) -> None:
        """Note that an attempt has found the lock unavailable."""
        self._has_connected = True
        self.on_response()
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return
        if clock.now() + refused.ttl_left + _TTL_ROUNDING_S >= self._pending_cooldown_until:
            # The server's cooldown ends no earlier than the one that this instance requested, so
            # there is no need to resend the request.
            self._pending_cooldown_until = -math.inf

    def is_too_long_for_retry(self, cooldown_s: float) -> bool:
        """Return whether a cooldown is longer than any that follows a failed run."""
        return cooldown_s > self._retry.maximum + COOLDOWN_TOLERANCE_S

    def warn_if_cooldown_is_foreign(self, refused: Refused) -> None:
        """Warn once about a long cooldown, which a job without `every` cannot have set itself."""
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return
        if self.is_too_long_for_retry(refused.ttl_left) and not self._has_warned_about_cooldown:
            self._has_warned_about_cooldown = True
            logger.warning(
                "Job %r is delayed for %.0f s, because its lock is in cooldown. The cause is the "
                "'every' or 'min_hold' option of an earlier holder, or a call that failed in "
                "cooldown_on_error(). Such a call can still take effect. If you can rule that "
                "out, end the cooldown with `aiodlock break` to start the job now.",
                self.name,
                refused.ttl_left,
                extra={"lock_name": self.name},
            )

    async def _run_work(self, lease: Lease, *, must_keep_lease: bool) -> RunOutcome:
        self.is_in_run = True
        outcome = await run_work(
            lease,
            self._work,
            must_keep_lease=must_keep_lease,
            failure_message="Job %r failed: %s",
            max_hold=self._max_hold,
        )
        self.has_succeeded = outcome.status == "succeeded"
        return outcome

    def _warn_if_run_may_repeat(self, controller: LeaseController) -> None:
        """After a turn, warn if the server has not confirmed the cooldown of a successful run."""
        needs_cooldown = self.has_succeeded and clock.now() < self._pending_cooldown_until
        if needs_cooldown and not controller.releaser.is_confirmed:
            logger.warning(
                "Job %r could not record that its run completed, so another instance may repeat "
                "the run",
                self.name,
                extra=controller.log_fields,
            )
