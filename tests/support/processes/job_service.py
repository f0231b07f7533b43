"""Instances of one service that run a job, each a process that can be killed, stopped and ended.

The processes run this file: ``python -m tests.support.processes.job_service <url>``. Each says on stdout when a run
began, and how it ended; and dies with its parent.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
import signal
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from signal import Signals
from typing import Final

from aiodlock import Backoff, LockClient
from tests.support.polling import until
from tests.support.processes.base import WorkerProcess

EVERY_S: Final = 1.0
TTL_S: Final = 1.5
WORK_S: Final = 0.2


async def work(_: object) -> None:
    """One run in eight fails."""
    print("began", time.monotonic(), flush=True)
    how = "cut"
    try:
        await asyncio.sleep(WORK_S)
        how = "failed" if random.random() < 1 / 8 else "done"
        if how == "failed":
            raise ConnectionError("the database is away")
    finally:
        print(how, time.monotonic(), flush=True)


async def _serve(url: str) -> None:
    async with LockClient.from_url(url, ttl=TTL_S, request_timeout=0.5) as locks:
        retry = Backoff(initial=0.2, maximum=1)
        job = asyncio.create_task(locks.run("job", work, every=EVERY_S, retry=retry))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, job.cancel)
        print("ready", flush=True)
        await asyncio.wait([job])
        if not job.cancelled():
            print("run() ended", time.monotonic(), flush=True)


# In the test.


@dataclass
class Run:
    """One run, on the clock that all processes of a machine share; `how` it ended."""

    began_s: float
    ended_s: float = math.inf
    how: str = "killed"
    stood_still: bool = False


class Instance(WorkerProcess):
    """One process; `runs` is what it has said."""

    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.gave_up = False
        """Whether `run` ended though nobody cancelled it."""

    def on_line(self, line: str) -> None:
        what, at_s = line.rsplit(maxsplit=1)
        if what == "began":
            self.runs.append(Run(float(at_s)))
        elif what == "run() ended":
            self.gave_up = True
        else:
            self.runs[-1].ended_s, self.runs[-1].how = float(at_s), what

    @property
    def is_at_work(self) -> bool:
        return any(run.ended_s == math.inf and not run.stood_still for run in self.runs[-1:])

    async def end(self, by: Signals) -> int:
        """Its exit code."""
        ended_s = time.monotonic()
        code = await self.stop(by)
        for run in self.runs[-1:]:
            run.ended_s = min(run.ended_s, ended_s)
        return code

    async def stand_still(self, seconds: float) -> None:
        """In the midst of its work."""
        self.process.send_signal(signal.SIGSTOP)
        self.runs[-1].stood_still = True
        await asyncio.sleep(seconds)
        self.process.send_signal(signal.SIGCONT)


class Service:
    """All instances that there were, `started` by *command*."""

    def __init__(self, *command: str) -> None:
        self._command = command
        self.started: list[Instance] = []

    async def start(self) -> Instance:
        """One more."""
        instance = await Instance().spawn(*self._command)
        self.started.append(instance)
        await instance.ready()
        return instance

    async def worker(self) -> Instance:
        """Who runs the job now, or next."""
        await until(lambda: any(instance.is_at_work for instance in self.started), 20)
        return next(instance for instance in self.started if instance.is_at_work)

    @property
    def runs(self) -> list[Run]:
        """Those of all, in order."""
        runs = [run for instance in self.started for run in instance.runs]
        return sorted(runs, key=lambda run: run.began_s)

    def early(self, slack_s: float) -> list[tuple[Run, Run]]:
        """Runs that began too soon after one that was done."""
        return [
            (a, b)
            for a, b in itertools.pairwise(self.runs)
            if a.how == "done" and not a.stood_still and b.began_s - a.began_s < EVERY_S - slack_s
        ]

    @property
    def overlaps(self) -> list[tuple[Run, Run]]:
        """Runs that began while another one went on."""
        return [(a, b) for a, b in itertools.combinations(self.runs, 2) if b.began_s < a.ended_s]

    @property
    def gaps_s(self) -> list[float]:
        """From start to start."""
        return [b.began_s - a.began_s for a, b in itertools.pairwise(self.runs)]


@contextlib.asynccontextmanager
async def service(*command: str) -> AsyncIterator[Service]:
    """Those of its instances that are left are killed."""
    made = Service(*command)
    try:
        yield made
    finally:
        for instance in made.started:
            if instance.is_running:
                await instance.end(signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1]))
