"""Commands as a test calls them: in this process, or in a terminal of their own."""

from __future__ import annotations

import asyncio
import fcntl
import io
import json
import logging
import os
import pty
import struct
import sys
import termios
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple, Self, cast

import pytest

from aiodlock import Lease, Lock
from aiodlock.cli import main
from tests.support.polling import wait_until

PROGRAM = (sys.executable, "-m", "aiodlock")
COMMAND_TIMEOUT_S = 30.0
"""Far more than a command takes: a bound on hanging."""


class CliResult(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """What it said on stdout, which must be one document."""
        return json.loads(self.out)


class CliRunner:
    """Calls commands in this process, each in a thread, while the test's loop goes on.

    Args:
        capsys: Catches what they say.
        url: What AIODLOCK_URL is; several are a quorum.
    """

    def __init__(
        self, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, *url: str
    ) -> None:
        self._capsys = capsys
        monkeypatch.setenv("AIODLOCK_URL", " ".join(url))

    async def __call__(self, *argv: str) -> CliResult:
        self._capsys.readouterr()
        code = await asyncio.to_thread(run_main, *argv)
        return CliResult(code, *self._capsys.readouterr())

    def read_stderr(self) -> str:
        """What it has said on stderr up to now."""
        # Do not reset the capture: that could drop what the command's thread is writing.
        return cast(io.StringIO, sys.stderr).getvalue()


class PseudoTerminal:
    """``async with Terminal(url, *program)``: before a terminal of its own; killed at the end."""

    def __init__(self, url: str, *program: str, columns: int = 80, rows: int = 24) -> None:
        self._program = program
        self._environment = os.environ | {"AIODLOCK_URL": url, "PS1": "prompt> ", "ENV": ""}
        self._environment["TERM"] = "xterm"
        for size in ("LINES", "COLUMNS"):  # They would hide that of the terminal.
            self._environment.pop(size, None)
        self._size = struct.pack("HHHH", rows, columns, 0, 0)
        self.output = ""
        self.unread_output = ""
        """What was seen behind the last words that were waited for."""

    async def __aenter__(self) -> Self:
        self._fd, child_fd = pty.openpty()
        fcntl.ioctl(child_fd, termios.TIOCSWINSZ, self._size)
        self.process = await asyncio.create_subprocess_exec(
            *self._program,
            env=self._environment,
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
        )
        os.close(child_fd)
        os.set_blocking(self._fd, False)
        asyncio.get_running_loop().add_reader(self._fd, self._read)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        asyncio.get_running_loop().remove_reader(self._fd)
        if self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
        os.close(self._fd)

    def send_keys(self, keys: bytes) -> None:
        os.write(self._fd, keys)

    async def expect(self, text: str, times: int = 1) -> None:
        """Once it shows *text*; what is looked at next time begins behind them."""
        await wait_until(
            lambda: self.unread_output.count(text) >= times, timeout_s=COMMAND_TIMEOUT_S
        )
        self.unread_output = self.unread_output.split(text, times)[-1]

    async def wait_for_exit(self) -> int:
        """The exit code of the program; -n: signal n ended it."""
        code = await asyncio.wait_for(self.process.wait(), COMMAND_TIMEOUT_S)
        while self._read():
            pass
        return code

    def _read(self) -> bool:
        try:
            chunk = os.read(self._fd, 65536).decode(errors="replace")
        except BlockingIOError:
            return False
        except OSError:  # The last one that had it open has ended.
            asyncio.get_running_loop().remove_reader(self._fd)
            return False
        self.output += chunk
        self.unread_output += chunk
        return True


@asynccontextmanager
async def queued_waiter(lock: Lock) -> AsyncIterator[asyncio.Task[Lease]]:
    """Somebody who stands in its queue, and gives back what it gets."""
    before = (await lock.inspect()).waiters

    async def acquire() -> Lease:
        return await lock.acquire()

    async def is_queued() -> bool:
        return (await lock.inspect()).waiters > before

    task = asyncio.create_task(acquire())
    try:
        await wait_until(is_queued)
        yield task
    finally:
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            await task.result().release()


def run_main(*argv: str) -> int:
    """How the program would end; argparse raises it."""
    logger = logging.getLogger("aiodlock")
    handlers, level = list(logger.handlers), logger.level
    try:
        return main(argv)
    except SystemExit as exit_:
        return int(exit_.code or 0)
    finally:
        # A command sets the log up for a process that is its alone. Here its stderr is closed after
        # the test, and each later record would block the loop with a long error.
        logger.handlers[:] = handlers
        logger.setLevel(level)


def get_lock_names(listing: Any) -> list[str]:
    return [each["name"] for each in listing["names"]]
