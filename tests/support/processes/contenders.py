"""Worker processes that compete for one lock, and a pool that kills and restarts them.

Each worker runs `python -m tests.support.processes.contenders <config>`, prints a line whenever
one of its tasks enters or leaves the critical section, and dies with its parent.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple, Self

from redis.asyncio import Redis

from aiodlock import LeaseLostError, Lock, LockClient
from tests.support.internals import Interval, find_overlaps
from tests.support.polling import HANG_TIMEOUT_S
from tests.support.processes.base import WorkerProcess

NAME = "crowd"
KEY = "aiodlock:{crowd}"
PERMITS = 3


@dataclass(frozen=True)
class WorkerConfig:
    """The configuration of one worker process.

    Attributes:
        lock: A key of `LOCK_IMPLEMENTATIONS`.
        slow_every: Every Nth critical section lasts longer than the TTL. 0 disables this.
    """

    url: str
    lock: str
    tasks: int
    ttl: float
    number: int = 0
    work_s: float = 0.001
    slow_every: int = 0


# Code that runs in the worker process.


class SectionGrant(NamedTuple):
    """The fencing token, deadline and validity check of one critical section."""

    fencing_token: int
    deadline_ns: int
    is_held: Callable[[], bool]


Section = Callable[[], AbstractAsyncContextManager[SectionGrant]]
NEVER_NS = 1 << 62


def permits_for_worker(number: int) -> int:
    """Worker 0 simulates another deployment that is configured with one permit fewer."""
    return PERMITS if number else PERMITS - 1


def create_lock(locks: LockClient, config: WorkerConfig) -> Lock:
    """Create the worker's lock. For a read-write lock, worker 0 is the writer."""
    if config.lock == "semaphore":
        return locks.semaphore(NAME, permits=permits_for_worker(config.number), ttl=config.ttl)
    if config.lock == "readers, writer":
        return (locks.read_lock if config.number else locks.write_lock)(NAME, ttl=config.ttl)
    return locks.lock(NAME, ttl=config.ttl)


@contextlib.asynccontextmanager
async def open_aiodlock(config: WorkerConfig) -> AsyncIterator[Section]:
    """Use aiodlock. Several space-separated URLs form a quorum."""
    urls: Any = config.url.split()
    create_client = LockClient.redlock if len(urls) > 1 else LockClient.from_url
    async with create_client(
        urls if len(urls) > 1 else urls[0], label=f"worker-{config.number}"
    ) as locks:
        lock = create_lock(locks, config)

        @contextlib.asynccontextmanager
        async def section() -> AsyncIterator[SectionGrant]:
            async with lock as lease:
                lease.check()
                deadline_ns = time.monotonic_ns() + int(lease.remaining * 1e9)
                yield SectionGrant(lease.fencing_token, deadline_ns, lambda: lease.is_held)

        yield section


@contextlib.asynccontextmanager
async def open_multi_lock(config: WorkerConfig) -> AsyncIterator[Section]:
    """Use a multi-lock on the contended name and two others, listed in random order."""
    async with LockClient.from_url(config.url, label=f"worker-{config.number}") as locks:

        @contextlib.asynccontextmanager
        async def section() -> AsyncIterator[SectionGrant]:
            names = random.sample([NAME, "a", "z"], 3)
            async with locks.multi_lock(*names, ttl=config.ttl) as leases:
                lease = leases[NAME]
                leases.check()
                deadline_ns = time.monotonic_ns() + int(lease.remaining * 1e9)
                yield SectionGrant(lease.fencing_token, deadline_ns, lambda: leases.is_held)

        yield section


@contextlib.asynccontextmanager
async def open_naive_lock(config: WorkerConfig) -> AsyncIterator[Section]:
    """Use a deliberately broken lock, as a negative control.

    With "check then set", two workers can both see that the key is missing. With "SET NX, DEL", a
    holder whose TTL has expired deletes the next holder's key.
    """
    checks_first = config.lock == "check then set"
    px = round(config.ttl * 1000)

    @contextlib.asynccontextmanager
    async def section() -> AsyncIterator[SectionGrant]:
        while (checks_first and await redis.exists(KEY)) or not (  # noqa: ASYNC110
            await redis.set(KEY, "locked", nx=not checks_first, px=px)
        ):
            await asyncio.sleep(random.uniform(0.001, 0.01))
        yield SectionGrant(0, NEVER_NS, lambda: True)
        await redis.delete(KEY)

    async with Redis.from_url(config.url) as redis:
        yield section


LOCK_IMPLEMENTATIONS: dict[str, Callable[[WorkerConfig], AbstractAsyncContextManager[Section]]] = {
    "aiodlock": open_aiodlock,
    "several names": open_multi_lock,
    "readers, writer": open_aiodlock,
    "semaphore": open_aiodlock,
    "check then set": open_naive_lock,
    "SET NX, DEL": open_naive_lock,
}
SHARED_LOCK_TYPES = ("readers, writer", "semaphore")


async def _serve(config: WorkerConfig) -> None:
    async with LOCK_IMPLEMENTATIONS[config.lock](config) as section, asyncio.TaskGroup() as group:
        _emit("ready")
        for task in range(config.tasks):
            group.create_task(_contend(config, task, section))


async def _contend(config: WorkerConfig, task: int, section: Section) -> None:
    sections = 0
    while True:
        sections += 1
        is_slow = config.slow_every and sections % config.slow_every == 0
        work_s = 1.5 * config.ttl if is_slow else config.work_s * random.random()
        try:
            async with section() as grant:
                enter_ns = time.monotonic_ns()
                if enter_ns >= grant.deadline_ns:  # The process stalled right after the grant.
                    continue
                _emit(f"enter {task} {enter_ns} {grant.fencing_token} {grant.deadline_ns}")
                try:
                    await asyncio.sleep(work_s)
                finally:  # Losing the lease cancels the sleep.
                    leave_ns = time.monotonic_ns()
                    if not grant.is_held():  # The holder may rely on the lock until its deadline.
                        leave_ns = min(leave_ns, grant.deadline_ns)
                    _emit(f"leave {task} {leave_ns}")
        except LeaseLostError:
            _emit(f"lost {task}")


def _emit(event: str) -> None:
    # Write each line in one unbuffered call, so that SIGKILL cannot lose or truncate it.
    os.write(1, event.encode() + b"\n")


def _main() -> None:
    asyncio.run(_serve(WorkerConfig(**json.loads(sys.argv[1]))))


# Code that runs in the test process.


class ContenderProcess(WorkerProcess):
    """A worker process. `intervals` lists the critical sections that it has completed."""

    def __init__(self, config: WorkerConfig) -> None:
        self.config = config
        self.intervals: list[Interval] = []
        self.losses = 0
        self._holding: dict[int, tuple[int, int, int]] = {}

    @classmethod
    async def start(cls, config: WorkerConfig) -> Self:
        """Start a worker. Await `wait_ready` before using it."""
        return await cls(config).spawn(
            "-m", "tests.support.processes.contenders", json.dumps(asdict(config))
        )

    def pause(self) -> None:
        """Send SIGSTOP and, on Linux, wait until the process has stopped."""
        self.process.send_signal(signal.SIGSTOP)
        if sys.platform == "linux":
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WNOWAIT)

    def resume(self) -> None:
        """Send SIGCONT."""
        self.process.send_signal(signal.SIGCONT)

    async def kill(self, *, counts_as_killed: bool = True) -> int:
        """Kill the process and close its open intervals. Return the time of the kill, in ns."""
        at_ns = time.monotonic_ns()
        await self.stop()
        for task, (enter_ns, _, deadline_ns) in tuple(self._holding.items()):
            self._end_interval(
                task, max(enter_ns, min(at_ns, deadline_ns)), was_killed=counts_as_killed
            )
        return at_ns

    def on_line(self, line: str) -> None:
        match line.split():
            case ["enter", task, at_ns, token, deadline_ns]:
                self._holding[int(task)] = int(at_ns), int(token), int(deadline_ns)
            case ["leave", task, at_ns]:
                self._end_interval(int(task), int(at_ns), was_killed=False)
            case ["lost", _]:
                self.losses += 1
            case _:
                raise AssertionError(f"unexpected worker output: {line!r}")

    def _end_interval(self, task: int, at_ns: int, *, was_killed: bool) -> None:
        enter_ns, token, _ = self._holding.pop(task)
        task_id = self.config.number * 1000 + task
        self.intervals.append(Interval(task_id, enter_ns, at_ns, token, was_killed))


class KillEvent(NamedTuple):
    """When a worker was killed, and whether it held the lock at the time."""

    at_ns: int
    hit_holder: bool


class ContenderPool:
    """An async context manager that starts the workers and waits until all are ready."""

    def __init__(self, config: WorkerConfig, *, workers: int, redis: Redis) -> None:
        self.kills: list[KillEvent] = []
        self._config = config
        self._count = workers
        self._redis = redis
        self._running: dict[int, ContenderProcess] = {}
        self._all_workers: list[ContenderProcess] = []

    async def __aenter__(self) -> Self:
        try:
            for number in range(self._count):
                await self._start(number)
            for worker in self._all_workers:
                await worker.wait_ready()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Kill every worker. Current holders are recorded as having left normally."""
        await asyncio.gather(*(w.kill(counts_as_killed=False) for w in self._running.values()))
        self._running.clear()

    async def kill_holder(self) -> None:
        """Kill and restart the worker that holds the lock.

        The worker is paused while the key is read again. Critical sections last about a
        millisecond, so it would otherwise have released the lock before the signal arrived.
        """
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while True:
                number = await self._get_holder()
                if number is None:
                    await asyncio.sleep(0.001)
                    continue
                self._running[number].pause()
                if await self._get_holder() == number:
                    return await self.kill(number, is_holder=True)
                self._running[number].resume()

    async def kill(self, number: int, *, is_holder: bool = False) -> None:
        """Kill and restart the worker with this number."""
        at_ns = await self._running[number].kill()
        self.kills.append(KillEvent(at_ns, is_holder or await self._get_holder() == number))
        await self._start(number)

    @property
    def history(self) -> list[Interval]:
        """All completed critical sections."""
        return [interval for worker in self._all_workers for interval in worker.intervals]

    @property
    def losses(self) -> int:
        """The number of leases that were lost while held."""
        return sum(worker.losses for worker in self._all_workers)

    @property
    def crashed(self) -> int:
        """The number of workers that exited unexpectedly."""
        return sum(not worker.is_running for worker in self._running.values())

    async def _start(self, number: int) -> None:
        worker = await ContenderProcess.start(
            WorkerConfig(**{**asdict(self._config), "number": number})
        )
        self._running[number] = worker
        self._all_workers.append(worker)

    async def _get_holder(self) -> int | None:
        if self._config.lock in SHARED_LOCK_TYPES:
            value = str((await self._redis.zrange(KEY, 0, 0) or [""])[0])
        else:
            value = str(await self._redis.get(KEY) or "")
        label, _, _ = value.partition(":")
        return int(label.removeprefix("worker-")) if label else None


def find_live_overlaps(history: list[Interval]) -> list[tuple[Interval, Interval]]:
    """Return the pairs of overlapping intervals in which neither holder was killed."""
    return [both for both in find_overlaps(history) if not any(each.was_killed for each in both)]


if __name__ == "__main__":
    _main()
