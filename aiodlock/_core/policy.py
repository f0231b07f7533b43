"""How many may hold a name, and what it means for a task that holds it already.

A kind that only the client knows, like a reentrant lock, is a class like this one, and a method or
an option of `LockClient`. One that the server must know, like a semaphore, has a tail for its
owner tokens besides: `names.py` reads it, the scripts do, and observers and the command line have
a word for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from . import tokens as names
from .backend import Acquisition, Refused
from .controller import Hold
from .lease import Lease
from .tasks import running_task


class Kind:
    """One holder, whose task would wait for itself: what others change is here."""

    tail = ""
    """What its owner tokens end with, and so ask for, where several may hold."""

    @property
    def is_shared(self) -> bool:
        """Whether several may hold the name."""
        return self.tail != ""

    def acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        """A new one of *holder*; *number* makes its owner token unique."""
        token = names.owner_token(holder, number) + self.tail
        return Acquisition(name, token, self.tail != "")

    def lease(self, hold: Hold) -> Lease:
        """What the user gets."""
        return Lease(hold)

    def enter_again(self, own: Sequence[Hold]) -> Lease | None:
        """The current task's lease, in place of a new one.

        Args:
            own: What this client holds of the name.
        """
        return None

    def on_refused(self, refused: Refused) -> None:
        """Handle an attempt that found the lock unavailable."""

    def check_wait(
        self, acquisition: Acquisition, standing: str, own: Sequence[Hold], *, is_endless: bool
    ) -> None:
        """Return unless the current task, which was refused, would wait for itself for ever.

        Args:
            acquisition: What was refused.
            standing: What stands in the key.
            own: What this client holds of the name.
            is_endless: Whether the wait has no end of its own.

        Raises:
            RuntimeError: It would.
        """
        for hold in own:
            is_behind_itself = hold.task is running_task() and standing.startswith(f"{hold.token}/")
            if is_behind_itself and is_endless and hold.is_endless:
                raise RuntimeError(
                    f"this task holds the lock {acquisition.name!r} already and would wait for "
                    "itself for ever; a lock with reentrant=True may be entered again by its "
                    "holder's task"
                )


EXCLUSIVE: Final = Kind()
