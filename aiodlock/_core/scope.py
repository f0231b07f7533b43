"""LeaseScope, which cancels an `async with` block if its lease is lost, and handles its exit.

A block can finish normally, raise an exception, or be cancelled. In addition, a lease may have been
lost, and the release may fail or be cancelled. Only one exception can propagate, so the first of
these rules that applies decides the outcome:

1. If the block raised an exception, it propagates. Other problems are attached to it as notes.
2. If other code cancelled the task, the cancellation propagates.
3. If a lease was lost, `LeaseLostError` is raised. It replaces any cancellation that the loss
   caused.
4. Otherwise, nothing is raised. A failed release is only logged, because the lock will expire.

Like `asyncio.timeout`, a scope cancels its task and later undoes the cancellation with
`Task.uncancel`. If several nested blocks lose their leases, the task is cancelled only once, and
the outermost of those blocks undoes the cancellation.
"""

from __future__ import annotations

import asyncio
import logging
import math
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import anyio

from .tasks import blocking_caller, can_await_during_exit, get_current_task_or_none

if TYPE_CHECKING:
    from .controller import LeaseController

_log = logging.getLogger("aiodlock")


class _SharedCancellation:
    """A task cancellation that is shared by nested `async with` blocks.

    If several blocks in one task lose their leases, the task is cancelled only once. `scope_count`
    is the number of blocks that share the cancellation.
    """

    def __init__(self) -> None:
        self.scope_count = 0


_cancellations: weakref.WeakKeyDictionary[asyncio.Task[object], _SharedCancellation] = (
    weakref.WeakKeyDictionary()
)


class LeaseScope:
    """One `async with` block that holds one or more leases."""

    _cancellation: _SharedCancellation | None = None

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # Use a weak reference, so that a long-lived lock does not keep an abandoned task alive.
        #
        # When Python collects such a task, it closes the coroutine, which exits the `async with`
        # block. `pop_entry_for_exiting_block` expects this reference to return None by then. Python
        # 3.15 and later clear a weak reference that early only if it has a callback, so pass a
        # callback that does nothing.
        self._task = weakref.ref(task, lambda _: None)
        caller = blocking_caller.get()
        self._owner: Callable[[], object] = self._task if caller is None else weakref.ref(caller)
        # Record the task's cancellation count, as `asyncio.timeout` does. A higher count on exit
        # means that other code cancelled the task. Exclude any cancellation caused by another lost
        # lease, because `_cancellations` tracks those separately.
        self._initial_cancel_count = task.cancelling() - (task in _cancellations)

    @property
    def task(self) -> asyncio.Task[object] | None:
        """The task that entered the block, or None if it was garbage-collected."""
        return self._task()

    @property
    def owner(self) -> object:
        """The task or thread that owns the block, or None if it was garbage-collected."""
        return self._owner()

    def cancel(self) -> None:
        """Cancel the task that runs the block, unless it was already cancelled for a lost lease.

        Does nothing if the task has finished. Also does nothing if the task calls this method
        itself, which happens when it is the first to notice that its lease is lost.
        """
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
        """Exit the block and release its leases.

        If the block was cancelled because a lease was lost, raise `LeaseLostError` in place of the
        cancellation. Also raise it if the block finished normally but a lease was lost.

        Args:
            controllers: The leases that the block holds.
            error: The exception that ended the block, if any.
            is_outermost: Whether to release the leases. False for a nested reentrant block.
        """
        if not can_await_during_exit(error):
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
        _report_losses_and_failed_releases(
            None if is_loss_cancellation else error, controllers, failures
        )

    async def uncancel(self, error: BaseException | None) -> bool:
        """Undo the cancellation that this scope requested when its lease was lost.

        If an outer block has also lost its lease, the task stays cancelled until that block exits.

        Returns:
            True if `error`, the exception that ended the block, is a `CancelledError` caused by the
            loss of a lease, and nothing else has cancelled the task.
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
            # Python 3.11 and 3.12 still deliver a pending cancellation after uncancel(). Yield to
            # the event loop once and catch the cancellation here, so that it does not interrupt the
            # code after the block.
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError as cancelled:
                if self._is_cancelled_externally(task.cancelling()):
                    self.redeliver_cancel(cancelled)
        return is_cancelled_error and not cancelled_externally

    def redeliver_cancel(self, cancelled: asyncio.CancelledError) -> None:
        """Postpone a cancellation that was caught while exiting the `async with` block.

        If the block raised an exception, re-raising `cancelled` would replace that exception.
        Instead, this method cancels the task again in the next iteration of the event loop, without
        changing `Task.cancelling()`.

        The task is not cancelled again if `Task.uncancel()` withdraws the original cancellation
        first. This happens, for example, when the task leaves an expired `asyncio.timeout` block.

        Does nothing inside a cancelled AnyIO scope, because AnyIO keeps cancelling the task anyway.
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
    """Release each lease in its own task, which continues if the caller is cancelled."""
    for controller in controllers:
        # Mark the lease as released now. Otherwise, it would still appear to be held until the
        # release task starts.
        controller.mark_released()
    return [
        controller.background.start(controller.release_on_exit(), "releasing", controller.name)
        for controller in controllers
    ]


async def _release_all(controllers: Sequence[LeaseController]) -> list[Exception | None]:
    """Release the leases concurrently. For each lease, return its error or None."""
    releases = start_releases(controllers)
    try:
        await asyncio.wait(releases)
    except asyncio.CancelledError:
        await controllers[0].background.run_shielded(asyncio.wait(releases), "releasing")
        raise
    return [release.result() for release in releases]


def _report_losses_and_failed_releases(
    error: BaseException | None,
    controllers: Sequence[LeaseController],
    failures: Sequence[Exception | None],
) -> None:
    """Report lost leases and failed releases.

    If the block raised `error`, add a note to `error` for each loss and each failed release.
    Otherwise, log the failed releases and raise `LeaseLostError` if any lease was lost.
    """
    if len(controllers) == 1 and failures[0] is None and controllers[0].lost_reason is None:
        return  # Fast path for the common case: one lease, released normally.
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
