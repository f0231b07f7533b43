"""The job runner for cron schedules.

A tick is a time at which the job is scheduled to run. Between ticks, every instance of the service
sleeps, and the job's lock is free. When a tick is due, the instances acquire the lock one after
another. Each instance asks the server which tick was completed last, and runs the job only if the
current tick has not been completed yet.

A tick is identified by its scheduled time, so the instances agree on which tick is which even if
their clocks differ.
"""

import asyncio
import math
import time
from collections.abc import Coroutine
from datetime import timedelta, tzinfo
from typing import Any, Final
from zoneinfo import ZoneInfo

from ...._core.base import clock
from ...._core.base.logs import logger
from ...._core.base.tasks import wait_shielded, yield_on_error
from ...._core.base.validation import to_seconds, validate_seconds
from ...._core.errors import PermissionDeniedError, ServerUnreachableError
from ...._core.holding.lease import Lease, set_scheduled_time
from ...._core.interface import tokens
from ...._core.interface.messages import Refused
from ...._core.runtime import ClientRuntime
from ..job import Job
from ..runner import Runner
from .records import MAX_CLOCK_SKEW_S, TickRecords
from .schedule import CronSchedule

_DAY_S: Final = 86_400
_DEFAULT_MISFIRE_GRACE_S: Final = 300.0
# An asyncio timer does not notice when the system time is changed. A job that is waiting for its
# next run therefore wakes up at this interval to check the time.
_CLOCK_CHECK_INTERVAL_S: Final = 1.0
_RECORD_RETRY_DELAY_S: Final = 1.0
_FAILURE_NOTICE_S: Final = 3.0  # Waiting instances poll about once per second.
# How long the server keeps the record of a completed run, counted from when the next run is due.
# After an outage, a service uses the record to report the runs that it missed. The value must be at
# least `MAX_CLOCK_SKEW_S`, or an instance whose clock is behind could repeat a completed run.
_RECORD_RETENTION_S: Final = _DAY_S


def _describe_schedule(cron: str, schedule: CronSchedule) -> str:
    """Return a text that is the same in every process that has this schedule."""
    epoch = schedule.to_datetime(0)
    # The text of another kind of tzinfo can contain its memory address, so use its offset instead.
    zone_name = epoch.tzinfo.key if isinstance(epoch.tzinfo, ZoneInfo) else None
    return " ".join([*cron.split(), zone_name or f"{epoch:%z}"])


class _Takeover:
    """Decides whether a waiting instance may start a run after `misfire_grace`.

    `misfire_grace` limits how late a run may start, and must not prevent the recovery of a long run
    that started on time. While an instance keeps finding a holder, it therefore counts
    `misfire_grace` from when that holder's lease would expire. Waiting for the server or for a
    cooldown earns no extra time.
    """

    def __init__(self, schedule: CronSchedule, misfire_grace: float) -> None:
        self._schedule = schedule
        self._misfire_grace = misfire_grace
        self._start_by = -math.inf
        self._take_over_by = -math.inf
        self._next_tick = -math.inf

    def begin_wait(self) -> None:
        """Note which run the instance is about to wait for, if it is in time for one."""
        now = time.time()
        tick = self._schedule.find_due(now - self._misfire_grace, now, self._misfire_grace).to_run
        self._start_by = -math.inf if tick is None else tick + self._misfire_grace
        self._take_over_by = self._start_by
        self._next_tick = self._schedule.find_next(now)

    def on_refused(self, refused: Refused) -> None:
        """Move the time limit according to what the instance is waiting for."""
        now = time.time()
        if tokens.is_cooldown(refused.value):  # The run has failed, and is not in progress.
            self._take_over_by = self._start_by
        elif now <= self._take_over_by and not refused.is_grace_period:
            self._take_over_by = now + (refused.ttl_left or 0) + self._misfire_grace

    def is_allowed(self, now: float) -> bool:
        """Return whether the run may start now, however late it is."""
        return now < min(self._take_over_by, self._next_tick)


class CronRunner(Runner):
    """Runs a job on a cron schedule.

    Args:
        job: The job to run.
        cron, timezone: The times at which to run the job. See `CronSchedule`.
        misfire_grace: How many seconds after its scheduled time a run may still start, or None for
            the default of 300.
    """

    _runtime: ClientRuntime  # Set before each acquisition.

    def __init__(
        self,
        job: Job,
        cron: str,
        timezone: str | tzinfo | None,
        misfire_grace: float | timedelta | None,
    ) -> None:
        super().__init__(job)
        self._schedule = CronSchedule(cron, timezone)
        self._description = _describe_schedule(cron, self._schedule)
        self._records = TickRecords(job.name, job.request_timeout)
        if misfire_grace is None:
            misfire_grace = _DEFAULT_MISFIRE_GRACE_S
        else:
            misfire_grace = to_seconds(misfire_grace)
        self._misfire_grace = validate_seconds(
            "misfire_grace", misfire_grace, minimum=1, maximum=366 * _DAY_S
        )
        self._takeover = _Takeover(self._schedule, self._misfire_grace)
        # All runs that were scheduled up to this POSIX timestamp have either succeeded or been
        # skipped.
        self._handled_until = self._find_starting_point(time.time())
        self._has_read_records = False
        # The scheduled time of a successful run that has not been recorded on the server yet.
        self._unrecorded_tick: int | None = None
        # The scheduled time of the last run that could not be recorded. It is kept so that repeated
        # failures to record the same run cause only one warning.
        self._warned_tick: int | None = None
        # The scheduled time of the last run that this instance started.
        self._current_tick: int | None = None
        # The scheduled time of the run after that one.
        self._next_tick = -math.inf

    def _find_starting_point(self, now: float) -> float:
        """Return the timestamp after which a newly started job should look for scheduled runs.

        This is normally `now`. If any runs were due in the last `misfire_grace` seconds, return the
        time one second before the latest of them, so that the job can still catch up on that run.
        """
        due = self._schedule.find_due(now - self._misfire_grace, now, self._misfire_grace)
        return now if due.to_run is None else due.to_run - 1

    async def take_turns(self) -> None:
        """Run the job at each tick until it is stopped."""
        name = self._job.name
        first_due_at = self._schedule.find_next(self._handled_until)
        self._job.health.on_started(self._description, first_due_at)
        while not self._job.is_stopping:
            # Sleep until the next scheduled run, except in two cases:
            # - The job has just started and has not read its records from the server yet.
            #   Sleeping first would delay the discovery of a wrong password or a missed run.
            # - A successful run still has to be recorded on the server.
            if self._has_read_records and self._unrecorded_tick is None:
                await self._sleep_until_next_tick()
            self._runtime = await yield_on_error(self._job.get_or_create_runtime)
            self._takeover.begin_wait()
            try:
                await self._job.take_turn(self._lock, self._use_lease)
            except ServerUnreachableError as error:
                fields = {"lock_name": name}
                logger.warning("Job %r will try again: %s", name, error, extra=fields)
                await asyncio.sleep(_RECORD_RETRY_DELAY_S)

    def on_refused(self, refused: Refused) -> None:
        super().on_refused(refused)
        self._takeover.on_refused(refused)
        self._job.warn_if_cooldown_is_foreign(refused)

    async def _sleep_until_next_tick(self) -> None:
        due_at = self._schedule.find_next(self._handled_until)
        while (now := time.time()) < due_at:
            if self._runtime.is_closing:
                raise RuntimeError(
                    f"The client was closed while job {self._job.name!r} was waiting "
                    "for its next run"
                )
            if self._handled_until > now + MAX_CLOCK_SKEW_S:
                # The system clock has been set back, possibly by years. Recalculate the next run
                # from the new time, so that the job does not wait for the clock to catch up.
                self._handled_until = self._find_starting_point(now)
                due_at = self._schedule.find_next(self._handled_until)
            await asyncio.sleep(min(due_at - now, _CLOCK_CHECK_INTERVAL_S))

    async def _use_lease(self, lease: Lease) -> None:
        """Run the job if a run is due. If the run succeeds, record that on the server."""
        await self._record_with_retries(lease)
        tick = await self._find_tick_to_run()
        if tick is None:
            return
        # If this process was paused during the calls above, it may have lost the lock, and another
        # instance may already have run the job. Check that the lock is still held.
        lease.check()
        set_scheduled_time(lease, self._schedule.to_datetime(tick))
        if tick != self._current_tick:
            # This is a new scheduled run, so reset the retry backoff. A run is retried for at most
            # `misfire_grace` seconds, and a long backoff left over from earlier runs could exceed
            # that.
            self._next_tick = self._schedule.find_next(tick)
            self._current_tick = tick
            self._job.backoff.reset()
        now = time.time()
        overdue_at = self._find_start_deadline(int(self._next_tick))
        outcome = await self._job.run_on_schedule(
            lease, next_due_at=self._next_tick, overdue_after=overdue_at - now, late_by=now - tick
        )
        retry_delay = self._job.backoff.record(outcome)
        if retry_delay is not None:
            await self._schedule_retry(lease, tick, retry_delay)
        if outcome.status == "succeeded":
            self._handled_until = tick
            self._unrecorded_tick = tick
            self._report_success(tick)
            if outcome.cancelled is None:
                await self._record_with_retries(lease)
            else:
                # `work` succeeded just before the job was cancelled. Record the run anyway, so that
                # another instance does not repeat it.
                await self._record(lease, tick)
        elif outcome.status == "interrupted":
            await self._record_interruption(lease, tick)
        if outcome.cancelled is not None:
            raise outcome.cancelled

    async def _schedule_retry(self, lease: Lease, tick: int, delay_s: float) -> None:
        """Let an instance retry a failed run after `delay_s`, unless it is too late for that."""
        # No instance can acquire the lock until the retry is due. End that cooldown no later than
        # the deadline for retrying, so that it cannot block the next scheduled run.
        delay_s = min(delay_s, self._find_start_deadline(tick) - time.time())
        if delay_s > 0 or not lease.is_held:
            self._job.delay_next_run(lease, clock.now() + delay_s)
            return
        # It is too late to retry. Show the waiting instances a cooldown anyway, or each of them
        # would take the failure for an interruption and repeat the run. New instances would do the
        # same if they found the record of an earlier interruption.
        notice_s = min(_FAILURE_NOTICE_S, self._next_tick - time.time())
        self._job.delay_next_run(lease, clock.now() + notice_s)
        await self._forget_interruption()

    def _find_start_deadline(self, tick: int) -> float:
        """Return the timestamp after which the run scheduled at `tick` is skipped."""
        return min(tick + self._misfire_grace, self._schedule.find_next(tick))

    async def _find_tick_to_run(self) -> int | None:
        """Return the scheduled time of the run that is due, or None. Log any missed runs."""
        recorded = await self._records.read(self._runtime.backend, time.time())
        interrupted = -math.inf
        if not self._has_read_records:  # An instance that started earlier has `_takeover` instead.
            interrupted = await self._records.read_interrupted(self._runtime.backend, time.time())
        # The search for due runs starts after `_handled_until`. Advance it to the last run recorded
        # on the server, so that this instance does not repeat another instance's run. On the first
        # read, it may also move backward, so that the search finds and logs the runs that were
        # missed while the service was down.
        lower_bound = self._handled_until if self._has_read_records else -math.inf
        if recorded > lower_bound:
            self._report_recorded_success(recorded)
            self._handled_until = recorded
        if not self._has_read_records and self._may_record_expire_too_soon(recorded):
            self._unrecorded_tick = int(recorded)
        self._has_read_records = True
        now = time.time()
        is_resumable = recorded < interrupted <= now < self._schedule.find_next(interrupted)
        # A deployment may have removed the tick from the schedule.
        if is_resumable and self._schedule.find_next(interrupted - 1) == interrupted:
            self._handled_until = interrupted - 1
            return int(interrupted)
        misfire_grace = math.inf if self._takeover.is_allowed(now) else self._misfire_grace
        due = self._schedule.find_due(self._handled_until, now, misfire_grace)
        if due.skipped is not None:
            first_skipped, last_skipped = due.skipped
            self._log_skipped(first_skipped, last_skipped, is_later_run_due=due.to_run is not None)
            self._handled_until = last_skipped
            await self._forget_interruption()
        return due.to_run

    def _report_recorded_success(self, recorded: float) -> None:
        """Report the success of the tick `recorded`, unless the job has missed a tick since.

        A new instance starts after the ticks that it is too late for. If one of them is missing
        from the records, reporting a success would move the due time past it, and end the alert.
        """
        has_missed_tick = self._schedule.find_next(recorded) <= self._handled_until
        if not has_missed_tick:
            self._report_success(recorded)

    def _report_success(self, tick: float) -> None:
        """Report when the next run is due. A long run may have made the job skip some ticks."""
        handled_until = max(tick, self._find_starting_point(time.time()))
        self._job.health.on_success(self._schedule.find_next(handled_until))

    def _may_record_expire_too_soon(self, recorded: float) -> bool:
        """Return whether the record of the run at `recorded` must be written again.

        The record stops other instances from repeating the run, so it must last as long as the run
        may still be started (up to `misfire_grace` seconds late). Its expiry is based on the
        schedule at the time of writing, so a schedule change can make it expire too soon. For
        example, an hourly job's record lasts about a day, which is too short if the job becomes
        weekly with a `misfire_grace` of three days.
        """
        now = time.time()
        tick = self._schedule.find_due(now - self._misfire_grace, now, self._misfire_grace).to_run
        if tick is None or tick > recorded:
            return False
        return recorded + _RECORD_RETENTION_S < tick + self._misfire_grace + MAX_CLOCK_SKEW_S

    def _log_skipped(self, first: int, last: int, *, is_later_run_due: bool) -> None:
        start = self._schedule.to_datetime(first).isoformat()
        end = self._schedule.to_datetime(last).isoformat()
        if first == last:
            runs = f"the run due at {start}"
        else:
            runs = f"the runs due from {start} to {end}"
        if is_later_run_due:
            reason = "a later run is already due. Of several due runs, only the latest starts."
        else:
            reason = (
                "it is now too late to catch up. A missed or failed run is skipped if it is more "
                f"than {self._misfire_grace:g} s late. To change the time limit, set the "
                "'misfire_grace' option."
            )
        name = self._job.name
        logger.warning(
            "Job %r skipped %s, because %s", name, runs, reason, extra={"lock_name": name}
        )

    async def _record_with_retries(self, lease: Lease) -> None:
        """Record the last successful run on the server, unless it has already been recorded.

        If the server is unreachable or denies access, keep retrying while holding the job's lock.
        Releasing the lock first would let another instance repeat the run. A waiting instance can
        do so until the next run is due. Give up and raise the error once that time has passed and
        the retries have lasted at least one TTL.
        """
        give_up_at = clock.now() + max(lease.ttl, self._next_tick - time.time())
        while self._unrecorded_tick is not None:
            error = await self._record(lease, self._unrecorded_tick)
            if error is not None:
                is_temporary = isinstance(error, ServerUnreachableError | PermissionDeniedError)
                if not is_temporary or clock.now() >= give_up_at:
                    raise error
                await asyncio.sleep(_RECORD_RETRY_DELAY_S)

    async def _record(self, lease: Lease, tick: int) -> BaseException | None:
        """Try once to record that the run scheduled at `tick` completed, and return any error.

        If the caller is cancelled, the attempt finishes before the cancellation propagates. The
        delay is limited, because every request has a timeout.
        """
        now = time.time()
        ttl_s = max(0.0, self._schedule.find_next(tick) - now) + _RECORD_RETENTION_S
        task = asyncio.create_task(
            self._records.write(self._runtime.backend, lease.holder, tick, now, ttl_s=ttl_s),
            name=f"aiodlock tick record {lease.name!r}",
        )
        cancelled = await wait_shielded(task, timeout=math.inf)
        error = task.exception()
        if error is None:
            self._unrecorded_tick = None
        elif tick != self._warned_tick:
            self._warned_tick = tick
            logger.warning(
                "Job %r could not record that the run due at %s completed, so another instance "
                "may repeat the run: %s",
                lease.name,
                self._schedule.to_datetime(tick).isoformat(),
                error,
                extra={"lock_name": lease.name},
            )
        if cancelled is not None:
            raise cancelled
        return error

    async def _record_interruption(self, lease: Lease, tick: int) -> None:
        """Let a new instance repeat the run, because a deployment may replace every waiting one.

        The new instance gets as much time as `_Takeover` gives one that was waiting.
        """
        now = time.time()
        ttl_s = min(lease.ttl + self._misfire_grace, self._next_tick - now)
        if ttl_s <= 0:
            return
        write = self._records.write_interrupted(
            self._runtime.backend, lease.holder, tick, now, ttl_s=ttl_s
        )
        await self._update_records(write)

    async def _forget_interruption(self) -> None:
        """Keep new instances from repeating an interrupted run that has been given up."""
        deletion = self._records.delete_interrupted(self._runtime.backend, time.time())
        await self._update_records(deletion)

    async def _update_records(self, update: Coroutine[Any, Any, None]) -> None:
        """Run `update` to its end, even if the caller is cancelled, and log any error.

        The next instance reads the records as soon as it has the lock. The delay is limited,
        because every request has a timeout.
        """
        task = self._runtime.background.start(update, "ending a run of", self._job.name)
        if cancelled := await wait_shielded(task, timeout=math.inf):
            raise cancelled
