"""Tells the observers when a job is due, so that an alert needs no threshold for each job."""

import itertools
import math
import time
from typing import Final

from ..._core.events import EventDispatcher, JobState, JobStatus

# How far the due time may fall behind the real schedule. This is too little to cause an alert.
_STALE_AFTER_S: Final = 60.0
_job_ids: Final = itertools.count(1)


class JobHealth:
    """What this instance knows about a job's next run. All times are POSIX timestamps.

    Nothing is reported before `on_started`, which a continuous job never calls.
    """

    def __init__(self, name: str, dispatcher: EventDispatcher) -> None:
        self._id = next(_job_ids)
        self._name = name
        self._dispatcher = dispatcher
        # `JobStatus` describes these values.
        self._schedule = ""
        self._due_at: float | None = None
        self._is_due_time_confirmed = False
        self._allowance_s = 0.0
        self._run_started_at = -math.inf
        self._allowed_if_due_from = -math.inf

    def on_started(self, schedule: str, due_at: float) -> None:
        """Note when the first run is due. A runner that starts again after an error keeps that."""
        if self._due_at is None:
            self._schedule = schedule
            self._due_at = due_at
            self._report("active")

    def on_success(self, next_due_at: float) -> None:
        """Note that a run has succeeded on any instance."""
        self._due_at = next_due_at
        self._is_due_time_confirmed = True
        self._allowed_if_due_from = -math.inf
        self._report("active")

    def on_short_cooldown(self, ttl_left: float) -> None:
        """Note a cooldown that may follow a failure, or a success on another instance.

        If it was a success, the due time that this instance knows is now too early. Stop confirming
        that time, so that the alert prefers what other instances report or have reported.
        """
        if self._due_at is not None and time.time() + ttl_left > self._due_at + _STALE_AFTER_S:
            self._is_due_time_confirmed = False
            self._report("active")

    def on_run_started(self, allowance_s: float) -> None:
        """Allow a run to last until `allowance_s` after it was due."""
        self._allowance_s = allowance_s
        self._run_started_at = time.time()
        self._report("active")

    def on_run_ended(self, next_due_at: float, *, has_failed: bool) -> None:
        """End the run's allowance. `next_due_at` is when the next regular run is due."""
        self._allowed_if_due_from = next_due_at if has_failed else -math.inf
        self._allowance_s = 0.0
        self._report("active")

    def on_fatal_error(self) -> None:
        """Note that an error has ended the job, which therefore stays due."""
        self._report("failed")

    def on_stopped(self) -> None:
        """Note that the job was stopped on purpose."""
        self._report("stopped")

    def _report(self, state: JobState) -> None:
        if self._due_at is not None:
            status = JobStatus(
                job_id=self._id,
                name=self._name,
                schedule=self._schedule,
                state=state,
                due_at=self._due_at,
                is_due_time_confirmed=self._is_due_time_confirmed,
                allowance_s=self._allowance_s,
                run_started_at=self._run_started_at,
                allowed_if_due_from=self._allowed_if_due_from,
            )
            self._dispatcher.report_job(status)
