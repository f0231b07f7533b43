"""Runner, the base class of the loops that decide when a job runs.

    Runner            File            Runs the job
    ----------------  --------------  ------------------------
    ContinuousRunner  continuous.py   Until it has succeeded
    IntervalRunner    interval.py     Every `every` seconds
    CronRunner        cron/runner.py  At each tick of `cron`

A runner is driven by `run_job`, which ends at the first error that the runner does not handle, or
by a `BackgroundJob`, which tries again.
"""

import asyncio
from abc import ABC, abstractmethod

from ..._core.acquiring.policy import LockPolicy
from ..._core.interface.messages import Refused
from .job import Job


class Runner(LockPolicy, ABC):
    """Decides when a job runs. As the policy of the job's lock, it sees each refused attempt."""

    kind = "job"
    is_scheduled = True
    """False for a continuous job, which has neither `every` nor `cron`."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._lock = job.create_lock(self)

    @property
    def job(self) -> Job:
        return self._job

    @abstractmethod
    async def take_turns(self) -> None:
        """Run the job until it is stopped. After an error, this can be called again."""

    def on_refused(self, refused: Refused) -> None:
        self._job.on_refused(refused)


async def run_job(runner: Runner) -> None:
    """Implement `LockClient.run_job`."""
    try:
        await runner.take_turns()
    except Exception as error:
        # A job usually runs in a task that is not awaited until shutdown, so the exception alone
        # could go unnoticed.
        runner.job.log_fatal_error(error)
        runner.job.health.on_fatal_error()
        raise
    except asyncio.CancelledError:
        runner.job.health.on_stopped()
        raise
