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

from .tasks import can_await, get_current_task_or_none

if TYPE_CHECKING:
    from .controller import LeaseController

_log = logging.getLogger("aiodlock")


class _SharedCancellation:
    """One cancel of one task, for all of its leases that are lost at the same time."""

    def __init__(self) -> None:
        self.scope_count = 0


_cancellations: weakref.WeakKeyDictionary[asyncio.Task[object], _SharedCancellation] = (
    weakref.WeakKeyDictionary()
)


class LeaseScope:
    """A block that a task entered, from there to its end."""

    _cancellation: _SharedCancellation | None = None

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # The reference is weak so that a long-lived lock does not keep an abandoned task alive.
        # `pop_task_entry` needs it to be cleared before the garbage collector closes the task's
        # coroutine. Since Python 3.15 that is only true of references that have a callback.
        self._task = weakref.ref(task, lambda _: None)
        # As asyncio.timeout does: a cancel that somebody asked for later is not ours.
        self._initial_cancel_count = task.cancelling() - (task in _cancellations)

    @property
    def task(self) -> asyncio.Task[object] | None:
        """Who entered it; None: thrown away, or ended and forgotten."""
        return self._task()

    def cancel(self) -> None:
        """Cancel the task, once for all of its leases; not one that found out, or has ended."""
        task = self.task
        if (
            self._cancellation is not None
            or task is None
            or task.done()
            or get_current_task_or_none() is task
        ):
            return
        cancellation = _cancellations.get(task)
        if cancellation is None:
            if not task.cancel():
                return
            cancellation = _cancellations[task] = _SharedCancellation()
        cancellation.scope_count += 1
        self._cancellation = cancellation

    async def exit(
        self,
        controllers: Sequence[LeaseController],
        error: BaseException | None,
        *,
        is_outermost: bool = True,
    ) -> None:
        """End with *error*: release the *controllers*, and raise what is to come out in its place.

        Args:
            controllers: What the block is over.
            error: What the body ended with.
            is_outermost: Whether they are released: no outer block of the task is over the same.
        """
        if not can_await(error):
            for controller in controllers:
                controller.exit_scope()
                if is_outermost:
                    controller.schedule_release()
            return
        for controller in controllers:
            controller.expire_if_overdue(cancel_scopes=False)
        is_loss_cancellation = False
        failures: list[Exception | None] = [None] * len(controllers)
        try:
            is_loss_cancellation = self._cancellation is not None and await self.uncancel(error)
            if is_outermost:
                failures = (
                    [await controllers[0].release_on_exit()]
                    if len(controllers) == 1
                    else await _release_all(controllers)
                )
        except asyncio.CancelledError as cancelled:
            if error is None or is_loss_cancellation or isinstance(error, asyncio.CancelledError):
                for controller in controllers:
                    controller.add_loss_note(cancelled)
                raise
            self.redeliver_cancel(cancelled)
            lock_names = ", ".join(repr(controller.name) for controller in controllers)
            error.add_note(f"aiodlock: cancelled while releasing {lock_names}")
        finally:
            for controller in controllers:
                controller.exit_scope()
        _report_failures(None if is_loss_cancellation else error, controllers, failures)

    async def uncancel(self, error: BaseException | None) -> bool:
        """Take our cancel back, if no outer block of the task shares it.

        Returns:
            Whether *error* is our cancel and nothing but that.
        """
        cancellation, self._cancellation = self._cancellation, None
        task = self.task
        if cancellation is None or task is None:
            return False
        is_cancelled_error = isinstance(error, asyncio.CancelledError)
        cancellation.scope_count -= 1
        if cancellation.scope_count:
            return is_cancelled_error and not self._is_cancelled_externally(task.cancelling() - 1)
        del _cancellations[task]
        cancelled_externally = self._is_cancelled_externally(task.uncancel())
        if not is_cancelled_error and task is get_current_task_or_none():
            # 3.11 and 3.12 keep a cancel that was not delivered, although it is taken back.
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as cancelled:
                if self._is_cancelled_externally(task.cancelling()):
                    self.redeliver_cancel(cancelled)
        return is_cancelled_error and not cancelled_externally

    def redeliver_cancel(self, cancelled: asyncio.CancelledError) -> None:
        """Give *cancelled*, which must make room for the body's own error, to the next await.

        An anyio scope cancels again by itself. The count of cancels stays as it is. In the next
        turn of the loop, for who asked for it (an asyncio.timeout) may take it back until then.
        """
        task = asyncio.current_task()
        assert task is not None
        if anyio.current_effective_deadline() == -math.inf:
            return
        count = task.cancelling()

        def redeliver() -> None:
            if not task.done() and task.cancelling() >= count:
                task.cancel(*cancelled.args)
                task.uncancel()

        task.get_loop().call_soon(redeliver)

    def _is_cancelled_externally(self, cancel_count: int) -> bool:
        return cancel_count > self._initial_cancel_count


def start_releases(controllers: Sequence[LeaseController]) -> list[asyncio.Task[Exception | None]]:
    """Each in a task of its own, which goes on if the caller is cancelled."""
    for controller in controllers:
        controller.mark_released()  # Now: nobody is to believe in it until its task begins.
    return [
        controller.background.start(controller.release_on_exit(), "releasing", controller.name)
        for controller in controllers
    ]


async def _release_all(controllers: Sequence[LeaseController]) -> list[Exception | None]:
    """Release them at once; why each could not be released, if it could not."""
    releases = start_releases(controllers)
    try:
        await asyncio.wait(releases)
    except asyncio.CancelledError:
        await controllers[0].background.run_shielded(asyncio.wait(releases), "releasing")
        raise
    return [release.result() for release in releases]


def _report_failures(
    error: BaseException | None,
    controllers: Sequence[LeaseController],
    failures: Sequence[Exception | None],
) -> None:
    """Note on the body's own *error*, or raise, what became of the leases."""
    for controller, failure in zip(controllers, failures, strict=True):
        if error is not None:
            controller.add_loss_note(error)
            if failure is not None:
                error.add_note(f"aiodlock: failed to release {controller.name!r}: {failure}")
        elif failure is not None:
            _log.warning(
                "Failed to release lock %r, which may stay held until it expires: %s",
                controller.name,
                failure,
                extra=controller.log_fields,
            )
    lost_errors = [
        controller.make_lost_error()
        for controller in controllers
        if controller.lost_reason is not None
    ]
    if error is None and lost_errors:
        for other in lost_errors[1:]:
            lost_errors[0].add_note(f"aiodlock: {other}")
        raise lost_errors[0]
