"""Job groups, which run jobs beside an `async with` block and stop them together when it ends."""

import asyncio
import contextlib
import math
import types
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Literal, Self, Unpack

from ..._core.base.logs import logger
from ..._core.base.tasks import can_await_during_exit, wait_shielded, yield_on_error
from ..._core.base.validation import warn_if_template
from ..._core.holding.lease import Lease
from .background import BackgroundJob
from .job import JobOptions
from .runner import Runner

# Takes the name of the method that the user called, the job's name, its function and its options.
type _CreateRunner = Callable[[str, str, object, JobOptions], Runner]

_RUN_CUT_SHORT: Final = (
    "Job %r is cancelled, because its run did not finish within the group's shutdown_timeout of "
    "%g s. Another instance may repeat the run."
)
_BLOCK_DID_NOT_WAIT: Final = (
    "A job group's block ended right after JobGroup.start(), which stops its jobs. To keep them "
    "running, wait inside the block, for example for a shutdown event."
)


class JobGroup:
    """Jobs that run in the background of an `async with` block. See `LockClient.job_group`.

    You can enter a group again after its block has ended. It then starts with no jobs.
    """

    def __init__(self, create_runner: _CreateRunner, shutdown_timeout_s: float) -> None:
        self._create_runner = create_runner
        self._shutdown_timeout_s = shutdown_timeout_s
        self._state: Literal["closed", "open", "stopping"] = "closed"
        self._jobs: dict[str, BackgroundJob] = {}
        # Until the server responds to this job, later jobs share its deadline for a response.
        self._first_in_line: BackgroundJob | None = None
        # The task that `start` has just returned to, until that task next waits for anything. If
        # the task ends instead, as under `gather()`, it is kept until its parent has resumed.
        self._starting_task: asyncio.Task[Any] | None = None

    async def start(
        self,
        name: str,
        work: Callable[[Lease], Coroutine[Any, Any, object]]
        | Callable[[], Coroutine[Any, Any, object]],
        **options: Unpack[JobOptions],
    ) -> None:
        """Start a job in the background. It runs as described in `LockClient.run_job`.

        This method waits for the response to the job's first request, so that a mistake such as a
        wrong password stops your application from starting. It does not wait for a run.

        If the server does not respond within the client's `request_timeout`, this method returns
        anyway, and the job begins when the server is back. Further calls during that outage do not
        wait again. The grace period of a Redis server that has just started can have the same
        effect.

        Once this method has returned, no error from the server ends the job. The error is logged,
        and the job tries again after a delay that grows from 0.5 s to 5 s.

        If the call raises an exception or is cancelled, the job is stopped and its name can be used
        again. The group's other jobs keep running.

        Args:
            name: The name of the job's lock. Each job in the group needs its own name, which
                stays taken even after a continuous job has returned.
            work: The async function to run. See `LockClient.run_job`.
            options: The options of `LockClient.run_job`, such as `every` or `cron`.

        Raises:
            PermissionDeniedError: The server denied access. With Sentinel, also if every listed
                server rejects the client's first login, or is not a Sentinel.
            WrongLockTypeError: The key holds other data or a different type of lock.
            RuntimeError: The group's block has not begun or has ended, or the client is closed or
                bound to a different event loop.
            TypeError, ValueError: An argument is invalid, or the group already has a job with this
                name.
            UnsupportedFeatureError: `every` or `cron` is given and the backend is ZooKeeper.
        """
        job = await yield_on_error(self._add_job, warn_if_template(name), work, options)
        try:
            await job.wait_until_started(self._choose_response_deadline(job))
        except BaseException as error:
            await _cancel_jobs([job], error)
            raise
        finally:
            if not job.has_started and self._jobs.get(job.name) is job:
                del self._jobs[job.name]
        self._starting_task = asyncio.current_task()
        if self._starting_task is not None:
            asyncio.get_running_loop().call_soon(self._after_start, self._starting_task)

    async def __aenter__(self) -> Self:
        await yield_on_error(self._open)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        self._state = "stopping"
        jobs = list(self._jobs.values())
        was_client_closed = any(job.was_cut_off for job in jobs)
        try:
            if error is None:
                self._warn_if_block_did_not_wait()
                await self._let_runs_finish(jobs)
        except BaseException as interruption:
            await _cancel_jobs(jobs, interruption)
            raise
        else:
            await _cancel_jobs(jobs, error)
        finally:
            self._jobs = {}
            self._first_in_line = None
            self._state = "closed"
        if was_client_closed and error is None:
            raise RuntimeError(
                "The LockClient was closed before its job group, which stopped the jobs early. End "
                "the group's block first, as in `async with locks, locks.job_group() as jobs`."
            )

    def __repr__(self) -> str:
        return f"<JobGroup {self._state} jobs={len(self._jobs)}>"

    def _open(self) -> None:
        if self._state != "closed":
            raise RuntimeError(
                "This JobGroup is already in use. Call job_group() for each `async with` block."
            )
        self._state = "open"

    def _add_job(self, name: str, work: object, options: JobOptions) -> BackgroundJob:
        if unknown := options.keys() - JobOptions.__optional_keys__:
            raise TypeError(
                f"JobGroup.start() got an unexpected keyword argument {min(unknown)!r}. It takes "
                "the options of run_job()."
            )
        runner = self._create_runner("JobGroup.start", name, work, options)
        name = runner.job.name
        if self._state == "stopping":
            raise RuntimeError(
                f"Cannot start job {name!r} outside its group's block. The block has ended, and "
                "the group is shutting down."
            )
        if self._state != "open":
            raise RuntimeError(
                f"Cannot start job {name!r} outside its group's block. Call JobGroup.start() "
                "inside `async with locks.job_group() as jobs`."
            )
        if name in self._jobs:
            raise ValueError(
                f"JobGroup.start() was already called for a job named {name!r}. Give each job in "
                "the group its own name."
            )
        self._jobs[name] = BackgroundJob(runner)
        return self._jobs[name]

    def _choose_response_deadline(self, job: BackgroundJob) -> float:
        """Return when to stop waiting for the server, so that an outage delays the group once."""
        if self._first_in_line is None or not self._first_in_line.is_waiting_for_response:
            self._first_in_line = job
        return self._first_in_line.response_due_at

    def _after_start(self, task: asyncio.Task[Any]) -> None:
        if not task.done():
            self._forget_starting_task(task)
            return
        # The task's earlier callbacks wake its parent, which therefore runs before this call does.
        loop = task.get_loop()
        task.add_done_callback(lambda _: loop.call_soon(self._forget_starting_task, task))

    def _forget_starting_task(self, task: asyncio.Task[Any]) -> None:
        if self._starting_task is task:
            self._starting_task = None

    def _warn_if_block_did_not_wait(self) -> None:
        task = self._starting_task
        if task is not None and (task.done() or task is asyncio.current_task()):
            logger.warning(_BLOCK_DID_NOT_WAIT)

    async def _let_runs_finish(self, jobs: Sequence[BackgroundJob]) -> None:
        for job in jobs:
            job.stop_after_run()
        if not jobs or self._shutdown_timeout_s == 0:
            return
        await asyncio.wait([job.task for job in jobs], timeout=self._shutdown_timeout_s)
        for job in jobs:
            if job.is_finishing_run:
                fields = {"lock_name": job.name}
                logger.warning(_RUN_CUT_SHORT, job.name, self._shutdown_timeout_s, extra=fields)


async def _cancel_jobs(jobs: Sequence[BackgroundJob], error: BaseException | None) -> None:
    """Cancel the jobs and wait for them to end, even if the caller is cancelled meanwhile.

    `error` is the exception that the caller is handling, if any.
    """
    if not can_await_during_exit(error):
        for job in jobs:
            # The garbage collector can run in any thread, and after the loop has been closed.
            with contextlib.suppress(RuntimeError):
                job.task.get_loop().call_soon_threadsafe(job.cancel)
        return
    for job in jobs:
        job.cancel()
    # This needs no timeout, because a job repeats the cancellation of a run that does not stop.
    all_ended = asyncio.gather(*(job.task for job in jobs), return_exceptions=True)
    if cancelled := await wait_shielded(all_ended, timeout=math.inf):
        raise cancelled
