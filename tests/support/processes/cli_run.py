"""`aiodlock run_cli` as processes of their own, with the fate of what runs under them."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import PIPE
from pathlib import Path
from typing import Self

from tests.support.polling import wait_until
from tests.support.processes.base import PythonProcess

RUN_TIMEOUT_S = 30.0
# For tests that wait for an extension or an expiry. `aiodlock run_cli` allows an extension a third of
# the TTL, so this is the shortest TTL that is no stricter than the request timeout of 2 s.
SHORT_TTL = ("--ttl", "6")
# A command with a child of its own, which both live until they are ended.
COMMAND_WITH_CHILD = ("sh", "-c", "sleep 600 & echo $$ $!; wait")
# The same, but SIGTERM does not end them.
COMMAND_IGNORING_SIGTERM = ("sh", "-c", "trap '' TERM; sleep 600 & echo $$ $!; wait")


class CliRunProcess(PythonProcess):
    """``async with Run(url, "NAME", "--", "COMMAND") as run``."""

    def __init__(self, url: str | None, *arguments: str, **environment: str) -> None:
        environment = {"AIODLOCK_URL": url or "", **environment}
        super().__init__("-m", "aiodlock", "run", *arguments, env=environment, stderr=PIPE)
        self.pids: list[int] = []
        """What the command told of itself and its own."""

    async def read_line(self) -> str:
        assert self.process.stdout is not None
        async with asyncio.timeout(RUN_TIMEOUT_S):
            return (await self.process.stdout.readline()).decode().rstrip("\n")

    async def expect_stderr(self, text: str) -> str:
        """The first line on stderr with *text*."""
        assert self.process.stderr is not None
        async with asyncio.timeout(RUN_TIMEOUT_S):
            async for line in self.process.stderr:
                if text in line.decode():
                    return line.decode()
        raise AssertionError(f"stderr ended without {text!r}")

    async def wait_started(self) -> Self:
        self.pids = [int(pid) for pid in (await self.read_line()).split()]
        assert all(map(is_alive, self.pids))
        return self

    async def communicate(self) -> tuple[int, str, str]:
        """Its exit code, with the rest of what was printed on stdout and on stderr."""
        async with asyncio.timeout(RUN_TIMEOUT_S):
            out, err = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, out.decode(), err.decode()

    async def wait_for_children_exit(self) -> None:
        """Once none of the command's own is left; fails if one stays."""
        await wait_until(lambda: not any(map(is_alive, self.pids)), timeout_s=RUN_TIMEOUT_S)


async def run_cli(url: str | None, *arguments: str, **environment: str) -> tuple[int, str, str]:
    """Its exit code, what it printed on stdout, and on stderr."""
    async with CliRunProcess(url, *arguments, **environment) as running:
        return await running.communicate()


def is_alive(pid: int) -> bool:
    """Whether there is such a process that is more than a zombie."""
    return get_process_state(pid) not in ("", "Z")


def get_process_state(pid: int) -> str:
    """`R`, `S`, `T` (stopped), `Z` and so on; nothing where there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""
