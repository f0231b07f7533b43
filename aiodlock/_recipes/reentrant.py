"""A lock that the task which holds it may enter again."""

from __future__ import annotations

import asyncio
import types
import weakref
from collections.abc import Sequence
from typing import Final, Self

from .._core.controller import Hold
from .._core.lease import Lease
from .._core.policy import Kind
from .._core.scope import Block
from .._core.tasks import running_task


class ReentrantLease(Lease):
    """One lease for every entry of its task; undoing the last entry releases it.

    An entry is an acquisition. A block takes the newest that has none, and undoes it at its end,
    unless a release within the block did so.
    """

    def __init__(self, hold: Hold) -> None:
        super().__init__(hold)
        self._entries: list[Block | None] = [None]  # Not undone, the newest last.
        self._blocks: list[Block] = []  # Not left, the innermost last.
        # Both weakly: what is thrown away must end, whoever may still come for it.
        self._task = weakref.ref(asyncio.current_task() or self)
        hold.lease = weakref.ref(self)

    @property
    def is_entered(self) -> bool:
        """Whether an acquisition of this task is one more entry; a lost one hides it from none."""
        is_ours = self._task() is running_task()
        return is_ours and bool(self._entries) and (bool(self._blocks) or self.is_held)

    def enter_again(self) -> None:
        """One more acquisition.

        Raises:
            LeaseLostError: It is lost: a new lease would hide that from the blocks around.
        """
        self.check()
        self._entries.append(None)

    async def release(self) -> bool:
        if not self._hold.is_gone:
            self._hold.check_loop()
        if len(self._entries) > 1 and self._hold.validity.state != "released":
            self._entries.pop()
            return False
        self._entries.clear()
        return await super().release()

    async def __aenter__(self) -> Self:
        block = Block()
        self._hold.enter(block, again=None in self._entries)
        newest = len(self._entries) - 1 - self._entries[::-1].index(None)
        self._entries[newest] = block
        self._blocks.append(block)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        block = self._blocks[-1]
        self._hold.notice_deadline(tell_blocks=False)
        is_last = self._undo_entry(block) or self._hold.is_gone
        if is_last:
            self._entries.clear()
        try:
            await block.leave([self._hold], error, is_last=is_last)
        finally:
            self._blocks.pop()

    def _undo_entry(self, block: Block) -> bool:
        """That of a block which is left, unless it is undone: is it held for nothing more?"""
        if block in self._entries:
            self._entries.remove(block)
        if self._hold.validity.is_open:
            return not self._entries
        # Nobody enters a lost one; but a closing client extends it until every block is left.
        return len(self._blocks) == 1


class _Reentrant(Kind):
    """One holder, whose task gets its lease again, in place of waiting for itself."""

    def lease(self, hold: Hold) -> Lease:
        return ReentrantLease(hold)

    def enter_again(self, own: Sequence[Hold]) -> Lease | None:
        for hold in own:
            lease = None if hold.lease is None else hold.lease()
            if isinstance(lease, ReentrantLease) and lease.is_entered:
                lease.enter_again()
                return lease
        return None


REENTRANT: Final = _Reentrant()
