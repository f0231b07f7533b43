"""Names shared out over the live instances, as the user sees it: a block, and whom to ask.

How to think about it: all the work is one task, `Member.run`. The block starts it, and ends it. If
it fails, it ends the block.
"""

from __future__ import annotations

import asyncio
import math
import types
from collections.abc import Callable
from typing import Self

from ..._core.scope import Block
from ..._core.tasks import may_await, outlast
from .group import Group
from .member import Member


class Share:
    """A group whose names are shared out over its members. Made by `LockClient.share`.

    Inside `async with share` this instance is a member. `owner` works anywhere.
    """

    def __init__(self, group: Group, new_member: Callable[[], Member] | None) -> None:
        self._group = group
        self._new_member = new_member
        self._member: Member | None = None
        self._block: Block | None = None

    @property
    def name(self) -> str:
        """That of the group."""
        return self._group.name

    @property
    def owned(self) -> frozenset[str]:
        """The names that this member has now, and is not giving up; no I/O."""
        return frozenset() if self._member is None else self._member.owned

    async def owner(self, name: str) -> str | None:
        """Who has *name* now: its `lease.holder`, `<label>:<client id>`; None: nobody.

        One script call (over a quorum to each node). It may be another by the time you read it.

        Args:
            name: As it stands in the list, without the name of the group.

        Raises:
            ServerUnreachable: No answer within `request_timeout`.
            NotAllowedError, NameTakenError: The server forbids it; not a lock.
            TypeError, ValueError: name is not what is allowed.

        Cancellation: changes nothing.
        """
        return (await self._group.lock(name).inspect()).holder

    async def __aenter__(self) -> Self:
        if self._new_member is None:
            raise TypeError(
                "a member needs share(name, names, serve); share(name) is only for owner()"
            )
        if self._member is not None:
            raise RuntimeError(f"this share of {self.name!r} is entered already")
        member = self._member = self._new_member()
        self._task = asyncio.create_task(member.run(), name=f"aiodlock share {self.name!r}")
        self._task.add_done_callback(self._tell_block)
        try:
            await asyncio.wait((member.joined, self._task), return_when=asyncio.FIRST_COMPLETED)
            if self._task.done():
                self._task.result()
        except BaseException as error:
            if may_await(error):
                await self._leave()
            raise
        self._block = Block()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        block, self._block, task = self._block, None, self._task
        assert block is not None
        if not may_await(error):
            if not task.get_loop().is_closed():
                task.get_loop().call_soon_threadsafe(task.cancel)
            return
        if await block.take_back(error):
            error = None
        cancelled = await self._leave()
        failure = None if task.cancelled() else task.exception()
        # In the order of any block: the body's own error, a cancel, ours.
        if error is None:
            if (instead := cancelled or failure) is not None:
                raise instead
            return
        if failure is not None:
            error.add_note(f"aiodlock: {failure}")
        if cancelled is not None and not isinstance(error, asyncio.CancelledError):
            block.cancel_again(cancelled)

    def __repr__(self) -> str:
        return f"<Share {self.name!r} owned={len(self.owned)}>"

    def _tell_block(self, ended: asyncio.Task[None]) -> None:
        """A service must not go on as if it were a member."""
        if not ended.cancelled() and ended.exception() and self._block is not None:
            self._block.cancel()

    async def _leave(self) -> asyncio.CancelledError | None:
        """End every `serve`, and wait for it; the cancel that came meanwhile."""
        self._task.cancel()
        cancelled = await outlast(self._task, within=math.inf)
        self._member = None
        return cancelled
