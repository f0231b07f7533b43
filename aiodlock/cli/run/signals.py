"""What `aiodlock run` has from the shell that started it: signals, and perhaps a terminal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator
from signal import Signals
from typing import Final, Self

# These mean something only to who asked for them; the rest goes to a whole process group.
PROCESS_ONLY_SIGNALS: Final = frozenset({Signals.SIGUSR1, Signals.SIGUSR2, Signals.SIGALRM})
# By these people and init systems end a service, whatever it is at.
SHUTDOWN_SIGNALS: Final = (Signals.SIGHUP, Signals.SIGINT, Signals.SIGQUIT, Signals.SIGTERM)
# Each of them ends a process that has nothing to say to it; so it ends our wait.
FATAL_SIGNALS: Final = (*SHUTDOWN_SIGNALS, *PROCESS_ONLY_SIGNALS)
# What becomes of a command.
CHILD_STATE_SIGNALS: Final = (Signals.SIGCHLD, Signals.SIGCONT)


class SignalHandler:
    """Hears the signals of `FATAL_SIGNALS`, and those of `add_signals`, while the block lasts.

    Signals that were ignored at startup, as under `nohup`, stay ignored here and in the command.
    The exception is `CHILD_STATE_SIGNALS`, which are needed to detect that the command has ended.
    Signals that the parent blocked stay blocked in the command, but are handled here.
    """

    def __init__(self) -> None:
        self.first_signal: Signals | None = None
        """The first that came."""
        self.shutdown_signal: Signals | None = None
        """The last that is to end not only a command, but who runs it again and again."""
        self._listener: Callable[[Signals], object] | None = None
        self._loop = asyncio.get_running_loop()
        self._handled: list[Signals] = []
        self.original_mask: set[int] = set()
        """What was blocked before."""

    def __enter__(self) -> Self:
        self.original_mask = {*signal.pthread_sigmask(signal.SIG_BLOCK, ())}
        self.add_signals(FATAL_SIGNALS)
        return self

    def __exit__(self, *exc_info: object) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self.original_mask)
        for signum in self._handled:
            self._loop.remove_signal_handler(signum)

    def add_signals(self, signums: Iterable[Signals]) -> None:
        """From now on these too."""
        for signum in signums:
            if signum in CHILD_STATE_SIGNALS or signal.getsignal(signum) is not signal.SIG_IGN:
                self._loop.add_signal_handler(signum, self._on_signal, signum)
                self._handled.append(signum)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._handled)

    @contextlib.contextmanager
    def forward_to(self, listener: Callable[[Signals], object]) -> Iterator[None]:
        """*listener* gets each that comes during the block, in place of who got them before."""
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
    """Lends our terminal, if we have one, to the process group *pgid*.

    SIGTTOU stays blocked until the enclosing `SignalHandler` exits. Otherwise, reclaiming the
    terminal or writing to it under `stty tostop` would stop this process while it holds a lease.
    """

    def __init__(self, pgid: int) -> None:
        self._pgid = pgid
        self._fd: int | None = None
        self.was_requested = False
        """Whether it was asked for once: then it is again after a stop."""
        self._is_lent = False

    def __enter__(self) -> Self:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with contextlib.suppress(OSError):  # A cron job has none.
            self._fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.reclaim()
        if self._fd is not None:
            os.close(self._fd)

    def lend(self) -> bool:
        """Whether it has become the group's: only who has it can lend it."""
        self.was_requested = True
        with contextlib.suppress(OSError):  # A terminal that was hung up.
            if self._fd is not None and os.tcgetpgrp(self._fd) == os.getpgrp():
                os.tcsetpgrp(self._fd, self._pgid)
                self._is_lent = True
                return True
        return False

    def reclaim(self) -> bool:
        """Whether it was lent, and is ours again."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent and self._fd is not None:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._fd, os.getpgrp())
        return was_lent


def is_interactive() -> bool:
    """Whether both stdin and stdout are a terminal, so that no pipeline needs it too."""
    return os.isatty(0) and os.isatty(1)


def interrupt_process_group() -> None:
    """Let Ctrl-C, which only the command got, end a script or a loop around us too, and us."""
    if is_interactive() and signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.killpg(os.getpgrp(), signal.SIGINT)


def suspend_process(pgid: int) -> bool:
    """Stop as Ctrl-Z does, *pgid* being ours or 0 for this process alone; go on with SIGCONT.

    Whether we were stopped: the kernel does not stop a group that no shell looks after.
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
        # It made us go on although it is blocked; that it is pending proves that we had stopped.
        return signal.SIGCONT in signal.sigpending()
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCONT})
        signal.signal(signal.SIGTSTP, previous)
