"""A worker process, as the measuring process sees it.

How a worker process takes turns with the process that measures it.

What one worker process is told to do.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
from asyncio.subprocess import PIPE
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, Self

from ..adapters import CLIENTS
from .environment import ROOT

LOCK_NAME: Final = "bench"
"""The one name that all compete for, where they do."""


@dataclass(frozen=True)
class WorkerConfig:
    """What one worker process is told to do.

    Attributes:
        workload: One of `workload.WORKLOADS`.
        ports: Of the server; of every node, where it is a cluster or a quorum.
        tasks: How many tasks, waiters or leases.
        worker: Which of the workers of this measurement it is.
    """

    client: str
    workload: str
    ports: tuple[int, ...]
    tasks: int
    window_s: float
    warm_up_s: float
    ttl_s: float = 10.0
    worker: int = 0

    @property
    def port(self) -> int:
        return self.ports[0]

    @property
    def urls(self) -> list[str]:
        return [f"redis://127.0.0.1:{port}" for port in self.ports]

    @property
    def url(self) -> str:
        return self.urls[0]

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        fields = json.loads(text)
        return cls(**{**fields, "ports": tuple(fields["ports"])})


READY: Final = "ready"
GO: Final = "go"
DONE: Final = "done"
END: Final = "end"


class ParentChannel:
    """Says a word, hears a word; the loop goes on meanwhile."""

    async def signal_ready(self) -> None:
        """All is prepared and warm; returns when the time that counts begins."""
        await self._exchange(READY, GO)

    async def signal_done(self) -> None:
        """The time that counts is over; returns when the other side has looked at the server."""
        await self._exchange(DONE, END)

    def send_result(self, result: dict[str, Any]) -> None:
        """The last word."""
        print(json.dumps(result), flush=True)  # noqa: T201 - this is what stdout is for

    async def _exchange(self, message: str, expected: str) -> None:
        print(message, flush=True)  # noqa: T201
        reply = await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        if reply.strip() != expected:
            raise SystemExit(f"said {message!r}, heard {reply!r} instead of {expected!r}")


MAX_LINE_BYTES = 1 << 28


class WorkerError(Exception):
    """A worker did not do what it was to do; the message says what it did instead."""


class WorkerProcess:
    """One worker process: ``async with WorkerProcess(config) as hand``; it is killed if it has not ended."""

    def __init__(self, config: WorkerConfig) -> None:
        self._config = config

    async def __aenter__(self) -> Self:
        self._stderr = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed in __aexit__
        self._process = await asyncio.create_subprocess_exec(
            *_build_command(self._config),
            cwd=ROOT,
            # Hundreds of workers start in a run: each would compile all that it imports.
            env={**os.environ, "PYTHONDONTWRITEBYTECODE": ""},
            stdin=PIPE,
            stdout=PIPE,
            stderr=self._stderr,
            limit=MAX_LINE_BYTES,
        )
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._process.returncode is None:
            # Not `kill()`: that looks for the end, and may take it from asyncio's own watcher.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGKILL)
        await self._process.wait()
        self._stderr.close()

    def send(self, message: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{message}\n".encode())

    async def expect(self, message: str, timeout: float) -> None:
        """Wait for *message*.

        Raises:
            WorkerError: Something else came, or nothing.
        """
        line = await self._read_line(f"saying {message!r}", timeout)
        if line != message:
            raise WorkerError(f"said {line[:200]!r} instead of {message!r}")

    async def read_result(self, timeout: float) -> dict[str, Any]:
        """Its last word."""
        text = await self._read_line("its result", timeout)
        result: dict[str, Any] = json.loads(text)
        return result

    async def _read_line(self, description: str, timeout: float) -> str:
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(timeout):
                line = await self._process.stdout.readline()
        except TimeoutError:
            raise WorkerError(f"hung for {timeout:g} s before {description}") from None
        if not line:
            await self._process.wait()
            raise WorkerError(f"ended before {description}: {self._read_last_error()}")
        return line.decode().rstrip("\n")

    def _read_last_error(self) -> str:
        self._stderr.seek(0)
        lines = self._stderr.read().strip().splitlines()
        return lines[-1] if lines else f"exit code {self._process.returncode}"


def _build_command(config: WorkerConfig) -> list[str]:
    spec = CLIENTS[config.client]
    if not spec.is_node:
        return [sys.executable, "-m", "benchmarks.worker", config.to_json()]
    assert spec.isolation is not None
    program = Path(__file__).parents[1] / "adapters" / spec.module
    return [
        shutil.which("node") or "node",
        str(program),
        str(spec.isolation.path),
        config.to_json(),
    ]
