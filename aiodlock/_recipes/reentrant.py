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
    """A lease that is shared when one task acquires a reentrant lock several times.

    The lease keeps a list with one entry per acquisition, and releases the lock when the last entry
    is removed. On entry, an `async with` block is assigned the newest entry that no other block is
    using. On exit, the block removes its entry, unless a call to `release()` inside the block has
    already removed it.
    """

    def __init__(self, controller: LeaseController) -> None:
        super().__init__(controller)
        self._entries: list[LeaseScope | None] = [None]  # One per acquisition, newest last.
        self._scopes: list[LeaseScope] = []  # Active `async with` blocks, innermost last.
        # Use weak references in both directions. If the user drops the lease without releasing it,
        # the lease must be garbage-collected so that it is no longer extended. That applies even if
        # the task that acquired the lease is still running.
        self._task = weakref.ref(asyncio.current_task() or self)
        controller.reentrant_lease_ref = weakref.ref(self)

    @property
    def can_reenter(self) -> bool:
        """Whether the current task gets this lease again if it acquires the same lock.

        This is true even for a lost lease as long as the task is inside one of the lease's
        `async with` blocks. The nested acquisition then raises `LeaseLostError`.
        """
        is_owner_task = self._task() is get_current_task_or_none()
        return is_owner_task and bool(self._entries) and (bool(self._scopes) or self.is_held)

    def reenter(self) -> None:
        """Record that the task has acquired the lock one more time.

        Raises:
            LeaseLostError: The lease is lost. Acquiring a new lease instead would hide the loss
                from the enclosing `async with` blocks.
        """
        self.check()
        self._entries.append(None)

    async def release(self) -> bool:
        if not self._controller.is_finished:
            self._controller.check_event_loop()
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
        """Remove the entry of an exiting block, and return whether to release the lock."""
        if scope in self._entries:
            self._entries.remove(scope)
        if self._controller.is_active:
            return not self._entries
        # The lease is lost, so only the number of active blocks matters. Wait for the outermost
        # block, because a client that is closing keeps extending the lease until that block exits.
        return len(self._scopes) == 1


class _ReentrantPolicy(LockPolicy):
    """The policy for an exclusive lock that the task holding it can acquire again."""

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
