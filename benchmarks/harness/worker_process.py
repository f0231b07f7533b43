"""A worker process, as the measuring process sees it."""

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
from pathlib import Path
from typing import Any, Self

from .._orders import WorkerConfig
from ..adapters import CLIENTS
from .environment import ROOT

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
