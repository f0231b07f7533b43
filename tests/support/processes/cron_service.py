"""Service instances with skewed clocks that each try to run the same job on every tick.

Each instance runs `python -m tests.support.processes.cron_service <config>` and dies with its
parent. For each job that it runs, it prints the tick, the request time and the acquisition time.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass, replace
from typing import NamedTuple

from aiodlock import LeaseLostError, LockClient
from tests.support.polling import wait_until
from tests.support.processes.base import WorkerProcess

NAME = "tick"


@dataclass(frozen=True)
class CronConfig:
    url: str
    began_s: float  # The time of tick 0, on the system-wide monotonic clock.
    period_s: float
    hold_s: float | None  # The lock's `hold_at_least`.
    behind_s: float = 0.0  # How far this instance's clock is behind.
    job_s: float = 0.005


class CronRun(NamedTuple):
    tick: int
    requested_s: float
    acquired_s: float


async def _serve(config: CronConfig) -> None:
    async with LockClient.from_url(config.url) as locks:
        # Use the cooldown as the TTL, so that it also applies if the instance dies during the job.
        lock = locks.lock(NAME, ttl=config.hold_s or 1.0, hold_at_least=config.hold_s)
        print("ready", flush=True)
        while True:
            clock_s = time.monotonic() - config.began_s - config.behind_s
            tick = max(0, int(clock_s // config.period_s) + 1)
            await asyncio.sleep(tick * config.period_s - clock_s)
            requested_s = time.monotonic()
            lease = await lock.try_acquire()
            if lease is None:
                continue
            with suppress(LeaseLostError):  # A stall can outlast the short TTL.
                async with lease:
                    print(tick, requested_s, time.monotonic(), flush=True)
                    await asyncio.sleep(config.job_s)


def _main() -> None:
    asyncio.run(_serve(CronConfig(**json.loads(sys.argv[1]))))


# Code that runs in the test process.


class CronInstance(WorkerProcess):
    def __init__(self, runs: list[CronRun]) -> None:
        self._runs = runs

    def on_line(self, line: str) -> None:
        tick, requested, acquired = line.split()
        self._runs.append(CronRun(int(tick), float(requested), float(acquired)))


async def collect_runs(config: CronConfig, *, behind_s: list[float], kills: int) -> list[CronRun]:
    """Start one instance per clock lag, kill and replace `kills` of them, and return all runs."""
    runs: list[CronRun] = []

    async def start(clock_lag_s: float) -> CronInstance:
        argument = json.dumps(asdict(replace(config, behind_s=clock_lag_s)))
        instance = await CronInstance(runs).spawn(
            "-m", "tests.support.processes.cron_service", argument
        )
        stack.push_async_callback(instance.stop)
        await instance.wait_ready()
        return instance

    async def wait_for_runs(count: int) -> None:
        total = len(runs) + count
        await wait_until(lambda: len(runs) >= total)

    async with AsyncExitStack() as stack:
        instances = [await start(clock_lag_s) for clock_lag_s in behind_s]
        for number in range(kills):
            await wait_for_runs(2)  # A job has just begun, so the kill may interrupt it.
            await instances[number].stop()
            await start(behind_s[number])
        await wait_for_runs(6)
    return sorted(runs, key=lambda run: run.requested_s)


if __name__ == "__main__":
    _main()
