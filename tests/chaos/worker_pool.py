"""Starts, pauses, kills and shuts down the worker processes of a run."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Self

from tests.chaos import journal
from tests.chaos.config import ServerAddresses, WorkerConfig
from tests.chaos.journal import WorkerLog, now_ns
from tests.support.internals import _make_parent_death_hook

TASKS_PER_WORKER = 8
TTLS_S = (0.5, 1.0, 1.5)
READY_TIMEOUT_S = 40.0
FINISH_TIMEOUT_S = 40.0
POLL_INTERVAL_S = 0.02


class ChaosWorker:
    def __init__(self, config: WorkerConfig) -> None:
        self.number = config.number
        self.killed_ns: int | None = None
        self.log = WorkerLog(config.number)
        self._path = journal.journal_path(Path(config.folder), config.number)
        with self._path.with_suffix(".stderr").open("wb") as stderr:
            self._process = subprocess.Popen(
                [sys.executable, "-W", "error", "-m", "tests.chaos.worker", config.to_json()],
                stdin=subprocess.PIPE,
                stdout=stderr,
                stderr=stderr,
                preexec_fn=_make_parent_death_hook(),  # noqa: PLW1509 - as in aiodlock.testing
            )

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def read_log(self) -> WorkerLog:
        self.log = journal.read_journal(self._path, self.number, killed_ns=self.killed_ns)
        if self.killed_ns is None and self._process.poll():
            stderr_text = self._path.with_suffix(".stderr").read_text(errors="replace")
            self.log.errors.append(f"exited unexpectedly: {stderr_text[-2000:]}")
        return self.log

    def pause(self) -> None:
        """Send SIGSTOP and, on Linux, wait until the process has stopped."""
        self._process.send_signal(signal.SIGSTOP)
        if sys.platform == "linux":
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WNOWAIT)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        if self.is_running:
            self.pause()  # Ensures that the worker does nothing after the recorded time.
            self.killed_ns = now_ns()
        self.close()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()

    def send_command(self, command: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n".encode())
        self._process.stdin.flush()


class WorkerPool:
    def __init__(
        self, servers: ServerAddresses, *, name: str, folder: Path, seed: int, workers: int
    ) -> None:
        self.workers: list[ChaosWorker] = []
        self._rng = random.Random(seed)
        self._size = workers
        self._config = WorkerConfig(
            servers, name, str(folder), number=0, seed=seed, tasks=TASKS_PER_WORKER, ttl=TTLS_S[0]
        )

    async def __aenter__(self) -> Self:
        try:
            for _ in range(self._size):
                self.start_worker()
            await self.wait_ready()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()

    @property
    def live_workers(self) -> list[ChaosWorker]:
        return [worker for worker in self.workers if worker.killed_ns is None]

    @property
    def logs(self) -> list[WorkerLog]:
        return [worker.read_log() for worker in self.workers]

    def start_worker(self) -> ChaosWorker:
        number = len(self.workers)
        ttl = TTLS_S[number % len(TTLS_S)]
        worker = ChaosWorker(dataclasses.replace(self._config, number=number, ttl=ttl))
        self.workers.append(worker)
        return worker

    def random_worker(self) -> ChaosWorker:
        return self._rng.choice(self.live_workers)

    async def wait_ready(self) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not all(worker.read_log().is_ready for worker in self.live_workers):
            for worker in self.live_workers:
                assert not worker.log.errors, worker.log.errors
            assert time.monotonic() < deadline, "timed out waiting for the workers to start"
            await asyncio.sleep(POLL_INTERVAL_S)

    async def finish(self) -> list[int]:
        """Ask the live workers to shut down, and return the numbers of those that did not."""
        self.broadcast("finish")
        deadline = time.monotonic() + FINISH_TIMEOUT_S
        while stuck := [
            worker.number for worker in self.live_workers if not worker.read_log().is_closed
        ]:
            running = [worker for worker in self.live_workers if worker.is_running]
            if time.monotonic() > deadline or not running:
                return stuck
            await asyncio.sleep(POLL_INTERVAL_S)
        return []

    def broadcast(self, command: str) -> None:
        """Send "calm" (no more slow critical sections) or "finish" to the live workers."""
        for worker in self.live_workers:
            if worker.is_running:
                worker.send_command(command)

    def close(self) -> None:
        for worker in self.workers:
            worker.close()
