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
PERSONAL: Final = frozenset({Signals.SIGUSR1, Signals.SIGUSR2, Signals.SIGALRM})
# By these people and init systems end a service, whatever it is at.
OF_SERVICES: Final = (Signals.SIGHUP, Signals.SIGINT, Signals.SIGQUIT, Signals.SIGTERM)
# Each of them ends a process that has nothing to say to it; so it ends our wait.
ENDING: Final = (*OF_SERVICES, *PERSONAL)
# What becomes of a command.
OF_COMMANDS: Final = (Signals.SIGCHLD, Signals.SIGCONT)


class Inbox:
    """Hears the signals of `ENDING`, and those of `hear`, while the block lasts.

    One that was ignored from the start, as `nohup` has it, stays so, for us and for the command;
    but not those of `OF_COMMANDS`, without which nobody learns that a command has ended. Whoever
    started us may also have blocked some: then the command has them blocked, and we hear them.
    """

    def __init__(self) -> None:
        self.first: Signals | None = None
        """The first that came."""
        self.end: Signals | None = None
        """The last that is to end not only a command, but who runs it again and again."""
        self._listener: Callable[[Signals], object] | None = None
        self._loop = asyncio.get_running_loop()
        self._heard: list[Signals] = []
        self.mask: set[int] = set()
        """What was blocked before."""

    def __enter__(self) -> Self:
        self.mask = {*signal.pthread_sigmask(signal.SIG_BLOCK, ())}
        self.hear(ENDING)
        return self

    def __exit__(self, *exc_info: object) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self.mask)
        for number in self._heard:
            self._loop.remove_signal_handler(number)

    def hear(self, numbers: Iterable[Signals]) -> None:
        """From now on these too."""
        for number in numbers:
            if number in OF_COMMANDS or signal.getsignal(number) is not signal.SIG_IGN:
                self._loop.add_signal_handler(number, self._come, number)
                self._heard.append(number)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._heard)

    @contextlib.contextmanager
    def told_to(self, listener: Callable[[Signals], object]) -> Iterator[None]:
        """*listener* gets each that comes during the block, in place of who got them before."""
        before, self._listener = self._listener, listener
        try:
            yield
        finally:
            self._listener = before

    def _come(self, number: Signals) -> None:
        self.first = self.first or number
        if number in OF_SERVICES:
            self.end = number
        if self._listener is not None:
            self._listener(number)


class Terminal:
    """Lends our terminal, if we have one, to the process group *group*.

    From then on SIGTTOU is blocked, until an `Inbox` around it ends: who takes a terminal back, or
    writes to it where `stty tostop` is set, would be stopped by it, with a lease to extend.
    """

    def __init__(self, group: int) -> None:
        self._group = group
        self._fd: int | None = None
        self.is_wanted = False
        """Whether it was asked for once: then it is again after a stop."""
        self._is_lent = False

    def __enter__(self) -> Self:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with contextlib.suppress(OSError):  # A cron job has none.
            self._fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.take_back()
        if self._fd is not None:
            os.close(self._fd)

    def lend(self) -> bool:
        """Whether it has become the group's: only who has it can lend it."""
        self.is_wanted = True
        with contextlib.suppress(OSError):  # A terminal that was hung up.
            if self._fd is not None and os.tcgetpgrp(self._fd) == os.getpgrp():
                os.tcsetpgrp(self._fd, self._group)
                self._is_lent = True
                return True
        return False

    def take_back(self) -> bool:
        """Whether it was lent, and is ours again."""
        was_lent, self._is_lent = self._is_lent, False
        if was_lent and self._fd is not None:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._fd, os.getpgrp())
        return was_lent


def talks_to_people() -> bool:
    """Whether both stdin and stdout are a terminal, so that no pipeline needs it too."""
    return os.isatty(0) and os.isatty(1)


def interrupt_our_group() -> None:
    """Let Ctrl-C, which only the command got, end a script or a loop around us too, and us."""
    if talks_to_people() and signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.killpg(os.getpgrp(), signal.SIGINT)


def stop_with(group: int) -> bool:
    """Stop as Ctrl-Z does, *group* being ours or 0 for this process alone; go on with SIGCONT.

    Whether we were stopped: the kernel does not stop a group that no shell looks after.
    """
    before = signal.getsignal(signal.SIGTSTP)
    if before is not signal.SIG_IGN:
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCONT})
    try:
        if group:
            os.killpg(group, signal.SIGTSTP)
        else:
            os.kill(os.getpid(), signal.SIGTSTP)
        # It made us go on although it is blocked; that it is pending proves that we had stopped.
        return signal.SIGCONT in signal.sigpending()
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCONT})
        signal.signal(signal.SIGTSTP, before)
