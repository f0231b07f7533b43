"""The task that runs one job of a `JobGroup`, and keeps it going after errors from the server."""

import asyncio

from ..._core.base import clock
from ..._core.base.tasks import retrieve_exception, sleep_until_woken, wake
from ..standby import ErrorBackoff
from .runner import Runner


class BackgroundJob:
    """Runs a job in a new task.

    An error ends the task only if someone is there to receive it, which is the caller of
    `wait_until_started`, or if the client has been closed. Any other error is logged and retried.

    Raises:
        RuntimeError: The client is closed, or bound to a different event loop.
    """

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._job = runner.job
        self._runtime = self._job.get_or_create_runtime()
        self.name = self._job.name
        self.has_started = False  # Whether `wait_until_started` has returned.
        self.is_waiting_for_response = True
        self.response_due_at = clock.now() + self._job.request_timeout
        self._wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._backoff = ErrorBackoff(self.name, "Job %r will try again: %s")
        self._was_cancelled = False
        self._job.on_response = self._stop_waiting_for_response
        self.task = asyncio.create_task(self._run(), name=f"aiodlock scheduler {self.name!r}")
        self.task.add_done_callback(retrieve_exception)
        self.task.add_done_callback(lambda _: self._job.health.on_stopped())
        self.task.add_done_callback(lambda _: self._stop_waiting_for_response())

    @property
    def was_cut_off(self) -> bool:
        """Whether the client has been closed while the job still had work to do."""
        is_complete = self._job.has_succeeded and not self._runner.is_scheduled
        return self._runtime.is_closing and not is_complete

    @property
    def is_finishing_run(self) -> bool:
        """Whether a run that `stop_after_run` has allowed to continue has yet to succeed."""
        return self._job.is_in_run and not self._job.has_succeeded and not self._was_cancelled

    async def wait_until_started(self, deadline: float) -> None:
        """Wait for the outcome of the job's first request, but not beyond `deadline`.

        Raises:
            Exception: The error of that request.
            RuntimeError: The job was stopped in the meantime.
        """
        await sleep_until_woken(self._wakeup, max(0.0, deadline - clock.now()))
        if self._was_cancelled or self.task.cancelled():
            raise RuntimeError(
                f"Job {self.name!r} was stopped while it was starting. Await JobGroup.start() "
                "before the group's block ends."
            )
        if self.task.done():
            self.task.result()
        self.has_started = True

    def stop_after_run(self) -> None:
        """Let a scheduled run in progress finish and be recorded. Otherwise, cancel the job now."""
        self._job.is_stopping = True
        if not (self._runner.is_scheduled and self._job.is_in_run):
            self.cancel()

    def cancel(self) -> None:
        """Cancel the job, but only once, because a second time would interrupt its cleanup."""
        self._job.is_stopping = True
        if not self._was_cancelled:
            self._was_cancelled = True
            self.task.cancel()

    def _stop_waiting_for_response(self) -> None:
        self.is_waiting_for_response = False
        wake(self._wakeup)

    async def _run(self) -> None:
        while not self._job.is_stopping:
            try:
                await self._runner.take_turns()
            except Exception as error:
                if not self.has_started:
                    raise
                self._stop_waiting_for_response()
                if self._runtime.is_closing or self._job.is_stopping:
                    self._job.log_fatal_error(error)
                    return
                await self._backoff.wait(error)
            else:
                return
