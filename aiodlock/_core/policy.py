"""How many may hold a name, and what it means for a task that holds it already.

A kind that only the client knows, like a reentrant lock, is a class like this one, and a method or
an option of `LockClient`. One that the server must know, like a semaphore, has a tail for its
owner tokens besides: `tokens.py` reads it, the scripts do, and observers and the command line have
a word for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from . import tokens
from .backend import Acquisition, Refused
from .controller import LeaseController
from .lease import Lease
from .tasks import get_current_task_or_none


class LockPolicy:
    """One holder, whose task would wait for itself: what others change is here."""

    token_suffix = ""
    """What its owner tokens end with, and so ask for, where several may hold."""

    @property
    def is_shared(self) -> bool:
        """Whether several may hold the name."""
        return self.token_suffix != ""

    def create_acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        """A new one of *holder*; *number* makes its owner token unique."""
        token = tokens.format_owner_token(holder, number, self.token_suffix)
        return Acquisition(name, token, self.token_suffix != "")

    def create_lease(self, controller: LeaseController) -> Lease:
        """What the user gets."""
        return Lease(controller)

    def reenter(self, controllers: Sequence[LeaseController]) -> Lease | None:
        """The current task's lease, in place of a new one.

        Args:
            controllers: What this client holds of the name.
        """
        return None

    def on_refused(self, refused: Refused) -> None:
        """Handle an attempt that found the lock unavailable."""

    def check_self_deadlock(
        self,
        acquisition: Acquisition,
        current_value: str,
        controllers: Sequence[LeaseController],
        *,
        waits_indefinitely: bool,
    ) -> None:
        """Return unless the current task, which was refused, would wait for itself for ever.

        Args:
            acquisition: What was refused.
            current_value: What stands in the key.
            controllers: What this client holds of the name.
            waits_indefinitely: Whether the wait has no end of its own.

        Raises:
            RuntimeError: It would.
        """
        for controller in controllers:
            is_held_by_current_task = (
                controller.task is get_current_task_or_none()
                and tokens.is_owned_by(current_value, controller.token)
            )
            if is_held_by_current_task and waits_indefinitely and controller.is_held_indefinitely:
                raise RuntimeError(
                    f"Deadlock: this task already holds lock {acquisition.name!r}; "
                    "use reentrant=True to acquire it more than once"
                )


EXCLUSIVE_POLICY: Final = LockPolicy()
