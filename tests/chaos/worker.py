"""A worker process whose tasks contend for one lock, each with a different acquire style.

Run as `python -m tests.chaos.worker <config as JSON>`. The line `finish` on stdin shuts the worker
down cleanly, and closing stdin makes it exit immediately.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiodlock import (
    Backoff,
    Lease,
    LeaseLostError,
    Lock,
    LockClient,
    LockTimeoutError,
    ServerUnreachableError,
)
from tests.chaos import journal
from tests.chaos.config import WorkerConfig
from tests.chaos.fenced_counter import FencedCounter, StaleTokenError
from tests.chaos.journal import JournalWriter, now_ns, to_ns
from tests.support import leaks
from tests.support.internals import _clock, get_controller

TICK_S = 0.005
LAG_TICK_S = 0.01
LAG_THRESHOLD_S = 0.005
MAX_IDLE_S = 0.01
SLOW_EVERY = 20
"""One in this many critical sections is slow, so a slow one is running most of the time."""
MAX_SLOW_SECTION_S = 2.5


@dataclass(frozen=True)
class AcquireStyle:
    """How a task acquires and uses the lock.

    Attributes:
        cancel_after_s: Upper bound of the random `asyncio.timeout` around each attempt.
        wait_timeout: The wait timeout of each acquisition.
        uses_try_acquire: Whether to call `try_acquire` instead of `acquire`.
        checks_lease: Whether to call `check()` before writing.
    """

    options: dict[str, Any]
    cancel_after_s: float | None = None
    wait_timeout: float | None = None
    uses_try_acquire: bool = False
    checks_lease: bool = True


POLLING = {"retry": Backoff(initial=0.01, maximum=0.3)}
STYLES = [
    AcquireStyle({}),
    AcquireStyle({**POLLING}),
    AcquireStyle({"on_lost": "raise"}, checks_lease=False),
    AcquireStyle({}, cancel_after_s=0.5, checks_lease=False),
    AcquireStyle({**POLLING, "on_lost": "raise"}, wait_timeout=2.0),
    AcquireStyle({}, wait_timeout=0.5, uses_try_acquire=True, checks_lease=False),
    AcquireStyle({"auto_extend": False}),
    AcquireStyle({**POLLING}, cancel_after_s=0.5),
]


def waits_indefinitely(task: int) -> bool:
    style = STYLES[task % len(STYLES)]
    return style.cancel_after_s is None and style.wait_timeout is None


def is_proxied(task: int) -> bool:
    """Return whether `task` uses the second client, which connects through the proxy if any."""
    return task % 2 == 1


class NotAcquiredError(Exception):
    """`try_acquire` returned None."""


EXPECTED_ERRORS = (
    LeaseLostError,
    LockTimeoutError,
    NotAcquiredError,
    ServerUnreachableError,
    TimeoutError,
    StaleTokenError,
)


def classify_error(error: Exception) -> str:
    """Return a one-word label for `error`, for use in the journal."""
    if isinstance(error, LeaseLostError):
        return f"lost:{error.reason.name}"
    return type(error).__name__


class ChaosWorkload:
    """Runs the tasks of one worker process and holds their shared state."""

    def __init__(self, config: WorkerConfig) -> None:
        self.config = config
        folder = Path(config.folder)
        self.writer = JournalWriter(journal.journal_path(folder, config.number))
        self.resource = FencedCounter(folder / "resource")
        self.faults_ended = self.should_stop = False

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(self._log_loop_error)
        threading.Thread(target=self._read_commands, daemon=True).start()
        async with AsyncExitStack() as stack:
            clients = await self.config.servers.open_clients(stack, f"w{self.config.number}")
            lag = asyncio.create_task(self._monitor_lag())
            self.writer.write("ready")
            async with asyncio.TaskGroup() as group:
                for task in range(self.config.tasks):
                    group.create_task(self._contend(task, clients))
            lag.cancel()
            await asyncio.wait((lag,))
        if leaked := await leaks.find_leaked_tasks(Counter()):
            self.writer.write("error", f"leaked tasks: {dict(leaked)}")
        self.writer.write("closed")

    async def _contend(self, task: int, clients: list[LockClient]) -> None:
        style = STYLES[task % len(STYLES)]
        rng = random.Random(f"{self.config.seed} {self.config.number} {task}")
        lock = clients[task % 2].lock(self.config.name, ttl=self.config.ttl, **style.options)
        while not self.should_stop:
            await self._run_once(task, style, rng, lock)
            await asyncio.sleep(rng.uniform(0, MAX_IDLE_S))

    async def _run_once(
        self, task: int, style: AcquireStyle, rng: random.Random, lock: Lock
    ) -> None:
        cancel_after_s = style.cancel_after_s and rng.uniform(0, style.cancel_after_s)
        attempt = LockAttempt(self, task, style, self._choose_duration_s(rng))
        try:
            async with asyncio.timeout(cancel_after_s):
                await attempt.run(lock)
        except Exception as error:
            attempt.record_failure(classify_error(error))
            if not isinstance(error, EXPECTED_ERRORS):
                self.writer.write(
                    "error", f"task {task}: {error!r} {getattr(error, '__notes__', '')}"
                )

    async def _monitor_lag(self) -> None:
        """Record event loop lag, which the checker subtracts from notification delays."""
        while True:
            due = _clock.now() + LAG_TICK_S
            await asyncio.sleep(LAG_TICK_S)
            if (woke := _clock.now()) - due > LAG_THRESHOLD_S:
                self.writer.write("lag", to_ns(due), to_ns(woke))

    def _choose_duration_s(self, rng: random.Random) -> float:
        """Return a duration for the critical section: usually short, sometimes several TTLs."""
        if self.faults_ended or rng.randrange(SLOW_EVERY):
            return rng.uniform(0, TICK_S)
        return min(MAX_SLOW_SECTION_S, self.config.ttl * rng.uniform(0.5, 4.0))

    def _read_commands(self) -> None:
        """Read commands from the parent process, and exit when the parent is gone."""
        for command in sys.stdin:
            self.faults_ended = True
            self.should_stop = self.should_stop or command == "finish\n"
        os._exit(0)

    def _log_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.writer.write("error", f"loop: {context.get('message')}: {context.get('exception')!r}")


class LockAttempt:
    """One acquisition and its critical section, with each step written to the journal."""

    def __init__(
        self, workload: ChaosWorkload, task: int, style: AcquireStyle, work_s: float
    ) -> None:
        self._writer = workload.writer
        self._resource = workload.resource
        self._task = task
        self._style = style
        self._work_s = work_s
        self._is_waiting = True
        self._deadline_ns = 0

    async def run(self, lock: Lock) -> None:
        self._writer.write("want", self._task, now_ns())
        context: Any
        if not self._style.uses_try_acquire:
            context = lock.acquire(wait_timeout=self._style.wait_timeout)
        elif (context := await lock.try_acquire(wait_timeout=self._style.wait_timeout)) is None:
            raise NotAcquiredError
        async with context as lease:
            # Read the clock first. If the check then passes, the lease was held at this time.
            enter_ns = now_ns()
            lease.check()
            self._deadline_ns = lease_deadline_ns(lease)
            self._writer.write(
                "enter", self._task, enter_ns, lease.fencing_token, self._deadline_ns
            )
            self._is_waiting = False
            reason = "cancelled"
            try:
                await self._update_counter(lease)
                reason = "done"
            except Exception as error:
                reason = classify_error(error)
                raise
            finally:
                body_ended_ns = now_ns()
                # Read the deadline again, because the lease may have been extended since the last
                # poll.
                self._writer.write(
                    "leave", self._task, body_ended_ns, lease_deadline_ns(lease), reason
                )

    def record_failure(self, reason: str) -> None:
        self._writer.write("quit" if self._is_waiting else "exit", self._task, now_ns(), reason)

    async def _update_counter(self, lease: Lease) -> None:
        """Do a slow read-modify-write, which would lose an update without mutual exclusion."""
        self._resource.claim(lease.fencing_token)
        value, loose_value = self._resource.read(lease.fencing_token)
        end = _clock.now() + self._work_s
        while (remaining := end - _clock.now()) > 0:
            await asyncio.sleep(min(TICK_S, remaining))
            if (last_ns := lease_deadline_ns(lease)) != self._deadline_ns:
                self._deadline_ns = last_ns
                self._writer.write("extended", self._task, last_ns)
            if self._style.options.get("on_lost") == "raise":
                lease.check()
        if self._style.checks_lease:
            lease.check()
        self._resource.write(lease.fencing_token, value + 1, loose_value + 1)


def lease_deadline_ns(lease: Lease) -> int:
    return to_ns(get_controller(lease).deadline)


def main() -> None:
    config = WorkerConfig.from_json(sys.argv[1])
    writer = JournalWriter(journal.journal_path(Path(config.folder), config.number))

    def log_unraisable(unraisable: Any) -> None:
        writer.write("error", f"unraisable: {unraisable.exc_value!r} in {unraisable.object!r}")

    sys.unraisablehook = log_unraisable
    try:
        asyncio.run(ChaosWorkload(config).run())
    except BaseException as error:
        writer.write("error", f"process: {error!r}")
        raise


if __name__ == "__main__":
    main()
