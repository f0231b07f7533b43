"""A reentrant lock, which the task that holds it can acquire again."""

from __future__ import annotations

import asyncio
import types
import weakref
from collections.abc import Sequence
from typing import Final, Self

from .._core.controller import LeaseController
from .._core.lease import Lease
from .._core.policy import LockPolicy
from .._core.scope import LeaseScope
from .._core.tasks import get_current_task_or_none


class ReentrantLease(Lease):
    """A lease shared by all nested acquisitions of one task.

    Each acquisition adds an entry, and removing the last entry releases the lock. An `async with`
    block takes the newest entry that does not belong to a block yet. It removes that entry on exit,
    unless a `release()` inside the block has already done so.
    """

    def __init__(self, controller: LeaseController) -> None:
        super().__init__(controller)
        self._entries: list[LeaseScope | None] = [None]  # Unreleased acquisitions, newest last.
        self._scopes: list[LeaseScope] = []  # Open blocks, innermost last.
        # Both references are weak, so that an abandoned lease is garbage-collected and stops being
        # extended, even though its task could still reenter it.
        self._task = weakref.ref(asyncio.current_task() or self)
        controller.reentrant_lease_ref = weakref.ref(self)

    @property
    def can_reenter(self) -> bool:
        """Whether an acquisition by the current task reuses this lease.

        A lost lease is still reused while one of its blocks is open, so that the loss is reported.
        """
        is_owner_task = self._task() is get_current_task_or_none()
        return is_owner_task and bool(self._entries) and (bool(self._scopes) or self.is_held)

    def reenter(self) -> None:
        """Add an entry for a nested acquisition.

        Raises:
            LeaseLostError: The lease is lost. A new lease would hide that from the enclosing
                blocks.
        """
        self.check()
        self._entries.append(None)

    async def release(self) -> bool:
        if not self._controller.is_finished:
            self._controller.check_loop()
        if len(self._entries) > 1 and self._controller.state != "released":
            self._entries.pop()
            return False
        self._entries.clear()
        return await super().release()

    async def __aenter__(self) -> Self:
        scope = LeaseScope()
        self._controller.enter_scope(scope, reentrant=None in self._entries)
        index = len(self._entries) - 1 - self._entries[::-1].index(None)
        self._entries[index] = scope
        self._scopes.append(scope)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        scope = self._scopes[-1]
        self._controller.expire_if_overdue(cancel_scopes=False)
        is_outermost = self._remove_entry(scope) or self._controller.is_finished
        if is_outermost:
            self._entries.clear()
        try:
            await scope.exit([self._controller], error, is_outermost=is_outermost)
        finally:
            self._scopes.pop()

    def _remove_entry(self, scope: LeaseScope) -> bool:
        """Remove an exiting block's entry, if any. Return whether the lease is no longer needed."""
        if scope in self._entries:
            self._entries.remove(scope)
        if self._controller.is_active:
            return not self._entries
        # A lost lease cannot be reentered, but a closing client keeps extending it until the last
        # block exits.
        return len(self._scopes) == 1


class _ReentrantPolicy(LockPolicy):
    """An exclusive lock that returns the existing lease if the task already holds it."""

    def create_lease(self, controller: LeaseController) -> Lease:
        return ReentrantLease(controller)

    def reenter(self, controllers: Sequence[LeaseController]) -> Lease | None:
        for controller in controllers:
            lease = (
                None if controller.reentrant_lease_ref is None else controller.reentrant_lease_ref()
            )
            if isinstance(lease, ReentrantLease) and lease.can_reenter:
                lease.reenter()
                return lease
        return None


REENTRANT_POLICY: Final = _ReentrantPolicy()
