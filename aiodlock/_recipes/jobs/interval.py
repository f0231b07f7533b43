"""The job runner for the `every` option. Between runs, the job's lock is in cooldown."""

import time
from datetime import timedelta

from ..._core.base import clock
from ..._core.base.logs import logger
from ..._core.base.validation import to_seconds, validate_seconds
from ..._core.errors import ServerUnreachableError
from ..._core.holding.lease import Lease, get_controller
from ..._core.interface import tokens
from ..._core.interface.backend import Waiter
from ..._core.interface.messages import Refused
from .cooldown_watcher import CooldownWatcher
from .job import Job
from .remembered_cooldown import RememberedCooldown
from .runner import Runner


class IntervalRunner(Runner):
    """Runs a job at an interval.

    Args:
        job: The job to run.
        every: Seconds from the start of one run to the start of the next.
    """

    def __init__(self, job: Job, every: float | timedelta) -> None:
        super().__init__(job)
        self._every = validate_seconds(
            "every", to_seconds(every), minimum=0.1, maximum=clock.MAX_TTL_S
        )
        self._cooldown = RememberedCooldown(
            job.get_or_create_runtime, job.name, job.request_timeout
        )
        self._watcher = CooldownWatcher(self._lock, self._every)

    async def take_turns(self) -> None:
        self._job.health.on_started(f"every {self._every:.15g} s", time.time())
        async with self._watcher.run_in_background():
            while not self._job.is_stopping:
                await self._job.take_turn(self._lock, self._run_if_due)

    def on_refused(self, refused: Refused) -> None:
        super().on_refused(refused)
        self._cooldown.on_refused(refused)
        if refused.ttl_left is None or not tokens.is_cooldown(refused.value):
            return
        if self._job.is_too_long_for_retry(refused.ttl_left):
            self._report_success(refused.ttl_left)
        else:
            self._job.health.on_short_cooldown(refused.ttl_left)

    def start_rest(self, waiter: Waiter, refused: Refused, waited_s: float) -> float:
        return self._watcher.start_rest(waiter, refused, waited_s)

    def _report_success(self, cooldown_s: float) -> None:
        due_in = min(cooldown_s, self._every)  # The watcher ends a longer cooldown early.
        self._job.health.on_success(time.time() + max(0.0, due_in))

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
        # A run may outlast `every`, so the next one is overdue only after a second interval.
        outcome = await self._job.run_on_schedule(
            lease, next_due_at=time.time() + self._every, overdue_after=2 * self._every
        )
        next_run_at = outcome.started_at + self._every
        if outcome.status == "succeeded":
            self._report_success(next_run_at - clock.now())
        retry_delay = self._job.backoff.record(outcome)
        if retry_delay is not None:
            next_run_at = min(next_run_at, clock.now() + retry_delay)
        if outcome.status != "interrupted":
            self._delay_next_run(lease, next_run_at)
        if outcome.cancelled is not None:
            raise outcome.cancelled

    def _delay_next_run(self, lease: Lease, next_run_at: float) -> None:
        self._job.delay_next_run(lease, next_run_at)
        self._cooldown.remember(next_run_at)
