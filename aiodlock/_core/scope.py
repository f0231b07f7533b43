"""An `async with` block over leases: told of a loss, and what comes out at its end.

How to think about it: a block ends with nothing, with its own error, or with a cancel. Before that
a lease may have been lost; after it, the release may fail or be cancelled. One error can come out:

1. the body's own, with the rest in its notes;
2. a cancel that somebody else asked for;
3. `LeaseLostError`, also in place of the cancel by which we told the body;
4. nothing: a release that failed is only logged, for the ttl frees the name.

A loss cancels the task once, as `asyncio.timeout` does, however many of its leases are lost. The
outermost block that was told takes the cancel back.
"""

from __future__ import annotations

import asyncio
import logging
import math
import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING

import anyio

from .tasks import may_await, running_task

if TYPE_CHECKING:
    from .controller import Hold

_log = logging.getLogger("aiodlock")


class _Cancel:
    """One cancel of one task, for all of its leases that are lost at the same time."""

    def __init__(self) -> None:
        self.sharers = 0


_cancels: weakref.WeakKeyDictionary[asyncio.Task[object], _Cancel] = weakref.WeakKeyDictionary()


class Block:
    """A block that a task entered, from there to its end."""

    _shared: _Cancel | None = None

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # The reference is weak so that a long-lived lock does not keep an abandoned task alive.
        # `newest_entry` needs it to be cleared before the garbage collector closes the task's
        # coroutine. Since Python 3.15 that is only true of references that have a callback.
        self._task = weakref.ref(task, lambda _: None)
        # As asyncio.timeout does: a cancel that somebody asked for later is not ours.
        self._cancels_before = task.cancelling() - (task in _cancels)

    @property
    def task(self) -> asyncio.Task[object] | None:
        """Who entered it; None: thrown away, or ended and forgotten."""
        return self._task()

    def cancel(self) -> None:
        """Cancel the task, once for all of its leases; not one that found out, or has ended."""
        task = self.task
        if self._shared is not None or task is None or task.done() or running_task() is task:
            return
        shared = _cancels.get(task)
        if shared is None:
            if not task.cancel():
                return
            shared = _cancels[task] = _Cancel()
        shared.sharers += 1
        self._shared = shared

    async def leave(
        self, holds: Sequence[Hold], error: BaseException | None, *, is_last: bool = True
    ) -> None:
        """End with *error*: release the *holds*, and raise what is to come out in its place.

        Args:
            holds: What the block is over.
            error: What the body ended with.
            is_last: Whether they are released: no outer block of the task is over the same.
        """
        if not may_await(error):
            for hold in holds:
                hold.leave()
                if is_last:
                    hold.let_go_without_awaiting()
            return
        for hold in holds:
            hold.notice_deadline(tell_blocks=False)
        is_our_cancel = False
        failures: list[Exception | None] = [None] * len(holds)
        try:
            is_our_cancel = self._shared is not None and await self.take_back(error)
            if is_last:
                failures = [await holds[0].let_go()] if len(holds) == 1 else await _let_go(holds)
        except asyncio.CancelledError as cancelled:
            if error is None or is_our_cancel or isinstance(error, asyncio.CancelledError):
                for hold in holds:
                    hold.note_loss(cancelled)
                raise
            self.cancel_again(cancelled)
            names = ", ".join(repr(hold.name) for hold in holds)
            error.add_note(f"aiodlock: cancelled while the lease of {names} was released")
        finally:
            for hold in holds:
                hold.leave()
        _conclude(None if is_our_cancel else error, holds, failures)

    async def take_back(self, error: BaseException | None) -> bool:
        """Take our cancel back, if no outer block of the task shares it.

        Returns:
            Whether *error* is our cancel and nothing but that.
        """
        shared, self._shared = self._shared, None
        task = self.task
        if shared is None or task is None:
            return False
        is_cancel = isinstance(error, asyncio.CancelledError)
        shared.sharers -= 1
        if shared.sharers:
            return is_cancel and not self._others(task.cancelling() - 1)
        del _cancels[task]
        others = self._others(task.uncancel())
        if not is_cancel and task is running_task():
            # 3.11 and 3.12 keep a cancel that was not delivered, although it is taken back.
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as cancelled:
                if self._others(task.cancelling()):
                    self.cancel_again(cancelled)
        return is_cancel and not others

    def cancel_again(self, cancelled: asyncio.CancelledError) -> None:
        """Give *cancelled*, which must make room for the body's own error, to the next await.

        An anyio scope cancels again by itself. The count of cancels stays as it is. In the next
        turn of the loop, for who asked for it (an asyncio.timeout) may take it back until then.
        """
        task = asyncio.current_task()
        assert task is not None
        if anyio.current_effective_deadline() == -math.inf:
            return
        count = task.cancelling()

        def again() -> None:
            if not task.done() and task.cancelling() >= count:
                task.cancel(*cancelled.args)
                task.uncancel()

        task.get_loop().call_soon(again)

    def _others(self, cancels: int) -> bool:
        return cancels > self._cancels_before


def begin_releases(holds: Sequence[Hold]) -> list[asyncio.Task[Exception | None]]:
    """Each in a task of its own, which goes on if the caller is cancelled."""
    for hold in holds:
        hold.retire()  # Now: nobody is to believe in it until its task begins.
    return [hold.background.start(hold.let_go(), "releasing", hold.name) for hold in holds]


async def _let_go(holds: Sequence[Hold]) -> list[Exception | None]:
    """Release them at once; why each could not be released, if it could not."""
    releases = begin_releases(holds)
    try:
        await asyncio.wait(releases)
    except asyncio.CancelledError:
        await holds[0].background.finish(asyncio.wait(releases), "releasing")
        raise
    return [release.result() for release in releases]


def _conclude(
    error: BaseException | None, holds: Sequence[Hold], failures: Sequence[Exception | None]
) -> None:
    """Note on the body's own *error*, or raise, what became of the leases."""
    for hold, failure in zip(holds, failures, strict=True):
        if error is not None:
            hold.note_loss(error)
            if failure is not None:
                error.add_note(f"aiodlock: the release of {hold.name!r} failed: {failure}")
        elif failure is not None:
            _log.warning(
                "the release of %r failed, its ttl will free it at the latest: %s",
                hold.name,
                failure,
                extra=hold.log_fields,
            )
    lost = [hold.lost_error() for hold in holds if hold.validity.reason is not None]
    if error is None and lost:
        for other in lost[1:]:
            lost[0].add_note(f"aiodlock: {other}")
        raise lost[0]
