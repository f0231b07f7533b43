"""A command that runs under a lock: a process group that signals reach and that ends with us."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from signal import Signals
from typing import Final, Self

from aiodlock.cli.errors import CommandError, ExitCode
from aiodlock.cli.options import log
from aiodlock.cli.run.parent_monitor import kill_command
from aiodlock.cli.run.signals import (
    CHILD_STATE_SIGNALS,
    PROCESS_ONLY_SIGNALS,
    ControllingTerminal,
    SignalHandler,
    is_interactive,
    suspend_process,
)

_SHELL: Final = "/bin/sh"
_MONITOR_SCRIPT: Final = str(Path(__file__).with_name("parent_monitor.py"))
# Which Python ignores, and a command is not to.
_SIGNALS_TO_RESET: Final = (Signals.SIGPIPE, Signals.SIGXFSZ)
_HANDLED_SIGNALS: Final = (*CHILD_STATE_SIGNALS, Signals.SIGTSTP, Signals.SIGWINCH)
_TERMINATING_SIGNALS: Final = (Signals.SIGHUP, Signals.SIGTERM)
_TTY_ACCESS_SIGNALS: Final = (Signals.SIGTTIN, Signals.SIGTTOU)


@contextlib.asynccontextmanager
async def spawn_child(
    command: Sequence[str],
    environment: Mapping[str, str],
    signal_handler: SignalHandler,
    can_resume: Callable[[], bool],
) -> AsyncIterator[ChildProcess]:
    """*command* in a process group of its own; it has ended when the block has.

    It is killed at the end of the block if it runs still, and with us however we end. Signals that
    *signal_handler* hears go to it. One that was stopped goes on only if it *can_resume*.

    Raises:
        CommandError: It cannot be started.
    """
    signal_handler.add_signals(_HANDLED_SIGNALS)
    with ParentMonitor() as monitor, ControllingTerminal(monitor.pid) as terminal:
        if is_interactive():
            terminal.lend()
        try:
            child = ChildProcess(
                command, environment, monitor, terminal, signal_handler, can_resume
            )
        except OSError as error:
            # As shells have it; a script whose interpreter is missing counts as not found, too.
            is_missing = isinstance(error, FileNotFoundError)
            exit_code = ExitCode.NOT_FOUND if is_missing else ExitCode.NOT_EXECUTABLE
            raise CommandError(f"{command[0]}: {error.strerror}", exit_code) from None
        with signal_handler.forward_to(child.handle_signal):
            try:
                yield child
            finally:
                if not child.exit_status.done():
                    child.kill()
                await asyncio.wait({child.exit_status})


class ParentMonitor:
    """A process that kills its group as soon as we are gone; the group has its number."""

    def __enter__(self) -> Self:
        read_end, self._pipe = os.pipe()
        try:
            self.pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", _MONITOR_SCRIPT],
                {key: value for key, value in os.environ.items() if key != "AIODLOCK_URL"},
                # Not our stdout: who reads it waits for the last one that has it.
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, read_end, 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                    (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
                ],
                setpgroup=0,
                setsigmask=signal.valid_signals(),
            )
        except BaseException:
            os.close(self._pipe)
            raise
        finally:
            os.close(read_end)
        return self

    def __exit__(self, *exc_info: object) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        os.close(self._pipe)

    def watch(self, pid: int) -> None:
        """Kill *pid* too, if it left the group."""
        with contextlib.suppress(BrokenPipeError):  # Somebody killed the guard.
            os.write(self._pipe, b"%d" % pid)


class ChildProcess:
    """The command's process. As in a shell, `exit_status` is 128 + n after signal n."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        monitor: ParentMonitor,
        terminal: ControllingTerminal,
        signal_handler: SignalHandler,
        can_resume: Callable[[], bool],
    ) -> None:
        self._pgid = monitor.pid
        self._is_monitored = True
        self._terminal = terminal
        self._signal_handler = signal_handler
        self._can_resume = can_resume
        self.exit_status: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pid = self._spawn(command, environment)
        monitor.watch(self._pid)

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str]) -> int:
        try:
            return os.posix_spawnp(
                command[0],
                list(command),
                environment,
                setpgroup=self._pgid,
                setsigdef=_SIGNALS_TO_RESET,
                setsigmask=self._signal_handler.original_mask,
            )
        except OSError as error:
            if error.errno != errno.ENOEXEC or command[0] == _SHELL:
                raise
            # A script without `#!`: for the shell, as execvp and so `flock` have it.
            script = shutil.which(command[0]) or command[0]
            return self._spawn([_SHELL, script, *command[1:]], environment)

    def handle_signal(self, signum: Signals) -> None:
        """Do what *signum*, sent to us, means to the command."""
        if signum is Signals.SIGCHLD:
            self._poll_status()
        elif signum is Signals.SIGCONT:
            self._resume()
        else:
            self._send_signal(signum)

    def terminate(self) -> None:
        """SIGTERM."""
        self._send_signal(Signals.SIGTERM)

    def kill(self) -> None:
        """SIGKILL, to the command and to all that are left of its group, the guard among them."""
        self._is_monitored = False
        if not self.exit_status.done():
            with contextlib.suppress(OSError):  # Of another user, by way of sudo.
                kill_command(self._pid)
        os.killpg(self._pgid, signal.SIGKILL)

    def _send_signal(self, signum: Signals) -> None:
        """Send it to the command, wherever it is; and to its group, unless it is personal."""
        # One that is stopped hears of its end no sooner; shells and init systems do the same.
        for current_signal in (
            (signum, Signals.SIGCONT) if signum in _TERMINATING_SIGNALS else (signum,)
        ):
            with contextlib.suppress(OSError):
                if current_signal not in PROCESS_ONLY_SIGNALS:
                    os.killpg(self._pgid, current_signal)
                if self.exit_status.done():
                    continue
                if os.getpgid(self._pid) == self._pid:
                    os.killpg(self._pid, current_signal)
                elif current_signal in PROCESS_ONLY_SIGNALS:
                    os.kill(self._pid, current_signal)

    def _poll_status(self) -> None:
        """Something became of it, or of its guard."""
        if self.exit_status.done():
            return
        pid, status = os.waitpid(self._pid, os.WNOHANG | os.WUNTRACED)
        if pid and os.WIFSTOPPED(status):
            self._on_stopped(Signals(os.WSTOPSIG(status)))
        elif pid:
            code = os.waitstatus_to_exitcode(status)
            self.exit_status.set_result(code if code >= 0 else 128 - code)
        elif self._is_monitored:
            wait_flags = os.WEXITED | os.WNOHANG | os.WNOWAIT  # Its number stays taken.
            if os.waitid(os.P_PID, self._pgid, wait_flags):
                self._is_monitored = False
                log.warning(
                    "the monitor process was killed; if aiodlock is killed too, the command will"
                    " keep running"
                )

    def _on_stopped(self, signum: Signals) -> None:
        """As a shell expects it of its jobs; somebody's SIGSTOP is left to that somebody."""
        if signum in _TTY_ACCESS_SIGNALS and self._terminal.lend():
            self._send_signal(Signals.SIGCONT)
        elif signum in _TTY_ACCESS_SIGNALS or signum is Signals.SIGTSTP:
            self._suspend_self(signum)

    def _suspend_self(self, signum: Signals) -> None:
        pgid = os.getpgrp() if self._terminal.reclaim() else 0
        if suspend_process(pgid):
            return  # We go on, and what made us go on is to be heard yet.
        # Nobody looks after us who could make both go on, so the command does at once; one that
        # wants a terminal which it can never have is told what the kernel would tell it.
        if signum in _TTY_ACCESS_SIGNALS:
            self._send_signal(Signals.SIGHUP)
        self._resume()

    def _resume(self) -> None:
        if self._terminal.was_requested:
            self._terminal.lend()
        if self._can_resume():
            self._send_signal(Signals.SIGCONT)
