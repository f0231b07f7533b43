"""A lock that the task which holds it may enter again."""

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
    """One lease for every entry of its task; undoing the last entry releases it.

    An entry is an acquisition. A block takes the newest that has none, and undoes it at its end,
    unless a release within the block did so.
    """

    def __init__(self, controller: LeaseController) -> None:
        super().__init__(controller)
        self._entries: list[LeaseScope | None] = [None]  # Not undone, the newest last.
        self._scopes: list[LeaseScope] = []  # Not left, the innermost last.
        # Both weakly: what is thrown away must end, whoever may still come for it.
        self._task = weakref.ref(asyncio.current_task() or self)
        controller.lease_ref = weakref.ref(self)

    @property
    def can_reenter(self) -> bool:
        """Whether an acquisition of this task is one more entry; a lost one hides it from none."""
        is_owner_task = self._task() is get_current_task_or_none()
        return is_owner_task and bool(self._entries) and (bool(self._scopes) or self.is_held)

    def reenter(self) -> None:
        """One more acquisition.

        Raises:
            LeaseLostError: It is lost: a new lease would hide that from the blocks around.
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
        """That of a block which is left, unless it is undone: is it held for nothing more?"""
        if scope in self._entries:
            self._entries.remove(scope)
        if self._controller.is_active:
            return not self._entries
        # Nobody enters a lost one; but a closing client extends it until every block is left.
        return len(self._scopes) == 1


class _ReentrantPolicy(LockPolicy):
    """One holder, whose task gets its lease again, in place of waiting for itself."""

    def create_lease(self, controller: LeaseController) -> Lease:
        return ReentrantLease(controller)

    def reenter(self, controllers: Sequence[LeaseController]) -> Lease | None:
        for controller in controllers:
            lease = None if controller.lease_ref is None else controller.lease_ref()
            if isinstance(lease, ReentrantLease) and lease.can_reenter:
                lease.reenter()
                return lease
        return None


REENTRANT_POLICY: Final = _ReentrantPolicy()
