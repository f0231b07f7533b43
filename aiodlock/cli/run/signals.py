"""Signal handling and terminal job control for `aiodlock run`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from signal import Signals
from typing import Final, Self

# These signals have application-specific meanings, so only the command receives them. All other
# signals are forwarded to its whole process group.
PROCESS_ONLY_SIGNALS: Final = frozenset({Signals.SIGUSR1, Signals.SIGUSR2, Signals.SIGALRM})
# Users and init systems send these signals to stop a service.
SHUTDOWN_SIGNALS: Final = (Signals.SIGHUP, Signals.SIGINT, Signals.SIGQUIT, Signals.SIGTERM)
# These signals terminate a process by default, so they cancel the wait for the lock.
FATAL_SIGNALS: Final = (*SHUTDOWN_SIGNALS, *PROCESS_ONLY_SIGNALS)
# These signals report that the command exited or stopped, or that it should be resumed.
CHILD_STATE_SIGNALS: Final = (Signals.SIGCHLD, Signals.SIGCONT)


class SignalHandler:
    """Handles `FATAL_SIGNALS`, and any signals passed to `add_signals()`, during a `with` block.

    Signals that were ignored at startup, as under `nohup`, stay ignored here and in the command.
    The exception is `CHILD_STATE_SIGNALS`, which are needed to detect that the command has ended.
    Signals that the parent blocked stay blocked in the command, but are handled here.
    """

    def __init__(self) -> None:
        self.first_signal: Signals | None = None
        """The first signal received."""
        self.shutdown_signal: Signals | None = None
        """The latest of the `SHUTDOWN_SIGNALS` received. It also ends an `--every` loop."""
        self._listener: Callable[[Signals], object] | None = None
        self._loop = asyncio.get_running_loop()
        self._handled: list[Signals] = []
        self.original_mask: set[int] = set()
        """The signals that were blocked before the block was entered."""

    def __enter__(self) -> Self:
        self.original_mask = {*signal.pthread_sigmask(signal.SIG_BLOCK, ())}
        self.add_signals(FATAL_SIGNALS)
        return self

    def __exit__(self, *exc_info: object) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self.original_mask)
        for signum in self._handled:
            self._loop.remove_signal_handler(signum)

    def add_signals(self, signums: Iterable[Signals]) -> None:
        """Start handling additional signals."""
        for signum in signums:
            if signum in CHILD_STATE_SIGNALS or signal.getsignal(signum) is not signal.SIG_IGN:
                self._loop.add_signal_handler(signum, self._on_signal, signum)
                self._handled.append(signum)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._handled)

    @contextlib.contextmanager
    def forward_to(self, listener: Callable[[Signals], object]) -> Iterator[None]:
        """Pass signals to `listener` during the block, instead of to the previous listener."""
        previous, self._listener = self._listener, listener
        try:
            yield
        finally:
            self._listener = previous

    def _on_signal(self, signum: Signals) -> None:
        self.first_signal = self.first_signal or signum
        if signum in SHUTDOWN_SIGNALS:
            self.shutdown_signal = signum
        if self._listener is not None:
            self._listener(signum)


class ControllingTerminal:
    """Gives control of this process's terminal, if any, to the process group `pgid`.

    SIGTTOU stays blocked until the enclosing `SignalHandler` exits. Otherwise, reclaiming the
    terminal or writing to it under `stty tostop` would stop this process while it holds a lease.
    """

    def __init__(self, pgid: int) -> None:
        self._pgid = pgid
        self._fd: int | None = None
        self.was_requested = False
        """Whether `lend()` has been called. If so, it is called again after a suspension."""
        self._is_lent = False

    def __enter__(self) -> Self:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with contextlib.suppress(OSError):  # There may be no terminal, as under cron.
            self._fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.reclaim()
        if self._fd is not None:
            os.close(self._fd)

    def lend(self) -> bool:
        """Move the group to the foreground. Return False if this process is in the background."""
        self.was_requested = True
        with contextlib.suppress(OSError):  # The terminal may have been hung up.
            if self._fd is not None and os.tcgetpgrp(self._fd) == os.getpgrp():
                os.tcsetpgrp(self._fd, self._pgid)
                self._is_lent = True
                return True
        return False

    def reclaim(self) -> bool:
        """Take back control of the terminal, and return whether it had been lent."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent and self._fd is not None:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._fd, os.getpgrp())
        return was_lent


def is_interactive() -> bool:
    """Return whether stdin and stdout are both terminals, so that this is not a pipeline."""
    return os.isatty(0) and os.isatty(1)


def interrupt_process_group() -> None:
    """Send SIGINT to this process group, so that Ctrl-C also ends an enclosing script or loop.

    The terminal sends Ctrl-C only to the command, because the command is in the foreground.
    """
    if is_interactive() and signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.killpg(os.getpgrp(), signal.SIGINT)


def suspend_process(pgid: int) -> bool:
    """Suspend this process as Ctrl-Z does, until it receives SIGCONT.

    Args:
        pgid: This process's group ID to suspend the whole group, or 0 for only this process.

    Returns:
        Whether the process was suspended. The kernel does not suspend an orphaned process group.
    """
    previous = signal.getsignal(signal.SIGTSTP)
    if previous is not signal.SIG_IGN:
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
    try:
        if pgid:
            os.killpg(pgid, signal.SIGTSTP)
        else:
            os.kill(os.getpid(), signal.SIGTSTP)
        # A blocked SIGCONT still resumes the process and stays pending, which shows that the
        # process was suspended.
        return signal.SIGCONT in signal.sigpending()
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCONT})
        signal.signal(signal.SIGTSTP, previous)
