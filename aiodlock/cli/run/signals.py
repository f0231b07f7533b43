"""Signal handling and terminal job control for `aiodlock run`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from signal import Signals
from typing import Final, Self

# The meaning of these signals depends on the application, so they are forwarded only to the
# command's own process. All other signals are forwarded to the command's whole process group.
PROCESS_ONLY_SIGNALS: Final = frozenset({Signals.SIGUSR1, Signals.SIGUSR2, Signals.SIGALRM})
# Users and init systems send these signals to stop a service.
SHUTDOWN_SIGNALS: Final = (Signals.SIGHUP, Signals.SIGINT, Signals.SIGQUIT, Signals.SIGTERM)
# These signals terminate a process by default. If `aiodlock run` receives one while it is waiting
# for the lock, it stops waiting and exits.
FATAL_SIGNALS: Final = (*SHUTDOWN_SIGNALS, *PROCESS_ONLY_SIGNALS)
# SIGCHLD reports that the command has exited or stopped. SIGCONT means that the command should be
# resumed.
CHILD_STATE_SIGNALS: Final = (Signals.SIGCHLD, Signals.SIGCONT)


class SignalHandler:
    """A context manager that handles `FATAL_SIGNALS` and any signals passed to `add_signals()`.

    A signal that was ignored at startup, such as SIGHUP under `nohup`, stays ignored in both this
    process and the command. However, `CHILD_STATE_SIGNALS` are always handled, because they are
    needed to detect that the command has ended.

    A signal that the parent process had blocked is unblocked and handled in this process, but stays
    blocked in the command.
    """

    def __init__(self) -> None:
        self.first_signal: Signals | None = None
        """The first signal received."""
        self.shutdown_signal: Signals | None = None
        """The most recent signal in `SHUTDOWN_SIGNALS`. Once it is set, `--every` stops."""
        self._listener: Callable[[Signals], object] | None = None
        self._loop = asyncio.get_running_loop()
        self._handled: list[Signals] = []
        self.original_mask: set[int] = set()
        """The signal mask from before this context manager was entered."""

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
        """Send signals to `listener` inside the `with` block, then restore the old listener."""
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
    """A context manager for lending this process's terminal, if any, to the process group `pgid`.

    Entering it blocks SIGTTOU until the enclosing `SignalHandler` exits. Otherwise, SIGTTOU could
    suspend this process while it holds a lease. The kernel sends that signal to a background
    process that takes back the terminal, or that writes to the terminal when `stty tostop` is set.
    """

    def __init__(self, pgid: int) -> None:
        self._pgid = pgid
        self._fd: int | None = None
        self.was_requested = False
        """Whether `lend()` was called. If so, the terminal is lent again after Ctrl-Z and `fg`."""
        self._is_lent = False

    def __enter__(self) -> Self:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with contextlib.suppress(OSError):  # There may be no terminal, for example under cron.
            self._fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.reclaim()
        if self._fd is not None:
            os.close(self._fd)

    def lend(self) -> bool:
        """Make the command's process group the foreground group of the terminal.

        Returns:
            Whether this succeeded. It fails if there is no terminal, or if this process is itself
            in the background.
        """
        self.was_requested = True
        with contextlib.suppress(OSError):  # The terminal may have been disconnected.
            if self._fd is not None and os.tcgetpgrp(self._fd) == os.getpgrp():
                os.tcsetpgrp(self._fd, self._pgid)
                self._is_lent = True
                return True
        return False

    def reclaim(self) -> bool:
        """Take the terminal back from the command, and return whether the command had it."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent and self._fd is not None:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._fd, os.getpgrp())
        return was_lent


def is_interactive() -> bool:
    """Return whether stdin and stdout are both terminals, rather than pipes or files."""
    return os.isatty(0) and os.isatty(1)


def interrupt_process_group() -> None:
    """Send SIGINT to this process group, so that Ctrl-C also ends an enclosing script or loop.

    The terminal sends SIGINT only to the foreground process group, which belongs to the command. A
    script that started `aiodlock run` would otherwise not notice Ctrl-C.
    """
    if is_interactive() and signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.killpg(os.getpgrp(), signal.SIGINT)


def suspend_process(pgid: int) -> bool:
    """Suspend this process as Ctrl-Z does, until it receives SIGCONT.

    Args:
        pgid: Pass the ID of this process's group to suspend the whole group. Pass 0 to suspend only
            this process.

    Returns:
        Whether the process was suspended. This is False in an orphaned process group (a group that
        no shell controls), because the kernel does not suspend such a group.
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
        # SIGCONT resumes a process even while the signal is blocked, and then remains pending. A
        # pending SIGCONT therefore shows that this process was suspended and resumed.
        return signal.SIGCONT in signal.sigpending()
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCONT})
        signal.signal(signal.SIGTSTP, previous)
