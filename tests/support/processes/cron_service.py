"""Instances of one service that start the same job at each tick of clocks that differ.

The processes run this file: ``python -m tests.support.processes.cron_service <order>``. Each says on stdout which ticks it
took, when it asked, and when it had the lock; and dies with its parent.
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
from tests.support.polling import until
from tests.support.processes.base import WorkerProcess

NAME = "tick"


@dataclass(frozen=True)
class Order:
    url: str
    began_s: float  # When tick 0 was, on the clock that all processes of a machine share.
    period_s: float
    hold_s: float | None  # Its `hold_at_least`.
    behind_s: float = 0.0  # By how much its own clock is behind.
    job_s: float = 0.005


class Run(NamedTuple):
    tick: int
    asked_s: float
    got_s: float


async def _serve(order: Order) -> None:
    async with LockClient.from_url(order.url) as locks:
        # As long as the name stays taken: so it does if the instance dies during the job.
        lock = locks.lock(NAME, ttl=order.hold_s or 1.0, hold_at_least=order.hold_s)
        print("ready", flush=True)
        while True:
            clock_s = time.monotonic() - order.began_s - order.behind_s
            tick = max(0, int(clock_s // order.period_s) + 1)
            await asyncio.sleep(tick * order.period_s - clock_s)
            asked_s = time.monotonic()
            lease = await lock.try_acquire()
            if lease is None:
                continue
            with suppress(LeaseLostError):  # A stall can outlast the short TTL.
                async with lease:
                    print(tick, asked_s, time.monotonic(), flush=True)
                    await asyncio.sleep(order.job_s)


def _main() -> None:
    asyncio.run(_serve(Order(**json.loads(sys.argv[1]))))


# In the test.


class Instance(WorkerProcess):
    def __init__(self, runs: list[Run]) -> None:
        self._runs = runs

    def on_line(self, line: str) -> None:
        tick, asked, got = line.split()
        self._runs.append(Run(int(tick), float(asked), float(got)))


async def runs_of(order: Order, *, behind_s: list[float], kills: int) -> list[Run]:
    """What instances with such clocks run, while one after the other is killed and replaced."""
    runs: list[Run] = []

    async def start(late_s: float) -> Instance:
        argument = json.dumps(asdict(replace(order, behind_s=late_s)))
        instance = await Instance(runs).spawn(
            "-m", "tests.support.processes.cron_service", argument
        )
        stack.push_async_callback(instance.stop)
        await instance.ready()
        return instance

    async def wait_for_runs(count: int) -> None:
        total = len(runs) + count
        await until(lambda: len(runs) >= total)

    async with AsyncExitStack() as stack:
        instances = [await start(late_s) for late_s in behind_s]
        for number in range(kills):
            await wait_for_runs(2)  # A job has just begun, so the kill may interrupt it.
            await instances[number].stop()
            await start(behind_s[number])
        await wait_for_runs(6)
    return sorted(runs, key=lambda run: run.asked_s)


if __name__ == "__main__":
    _main()
