"""Tells the observers when a job is due, so that an alert needs no threshold for each job."""

import itertools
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
        self._due_at: float | None = None
        self._has_succeeded = False
        self._allowance_s = 0.0
        self._has_failed = False  # Whether the run that is due has failed on this instance.

    def on_started(self, due_at: float) -> None:
        """Note when the first run is due. A runner that starts again after an error keeps that."""
        if self._due_at is None:
            self._due_at = due_at
            self._report("active")

    def on_success(self, next_due_at: float) -> None:
        """Note that a run has succeeded on any instance."""
        self._due_at = next_due_at
        self._has_succeeded = True
        self._has_failed = False
        self._report("active")

    def on_short_cooldown(self, ttl_left: float) -> None:
        """Note a cooldown that may follow a failure, or a success on another instance."""
        if self._due_at is not None and time.time() + ttl_left > self._due_at + _STALE_AFTER_S:
            self._has_succeeded = False
            self._report("active")

    def on_run_started(self, allowance_s: float) -> None:
        """Allow a run some time, unless it is a retry. Endless retries would hide a failure."""
        if not self._has_failed:
            self._allowance_s = allowance_s
            self._report("active")

    def on_run_ended(self, *, has_failed: bool) -> None:
        """End the run's allowance."""
        self._has_failed = has_failed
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
                self._id, self._name, state, self._due_at, self._has_succeeded, self._allowance_s
            )
            self._dispatcher.report_job(status)
