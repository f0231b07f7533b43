"""Keeps a block's locks while the thread of a cancelled call is still working.

A cancellation ends the `await`, but not the thread, which should not go on without the lock.
`asgiref_calls.py` and `to_thread_calls.py` each recognize one kind of call, by its frames in the
traceback of the cancellation. This module has what they share.
"""

import asyncio
import traceback
import types
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence

from ..base import clock
from ..base.logs import logger
from .controller import LeaseController

# When the wait for each cancelled call began. Nested blocks share that wait.
_start_times: weakref.WeakKeyDictionary[asyncio.CancelledError, float] = weakref.WeakKeyDictionary()


def iter_frames(error: BaseException, module: str) -> Iterator[types.FrameType]:
    """Yield the frames in the traceback of `error` that belong to `module`."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals.get("__name__") == module:
            yield frame


class ThreadWait:
    """One block's part of the wait for a thread.

    Args:
        interruption: The cancellation that ended the call.
        controllers: The block's leases. The wait ends when none of them protects the thread.
        limit_s: How long the wait may last, counted from when the innermost block began it.
    """

    def __init__(
        self,
        interruption: asyncio.CancelledError,
        controllers: Sequence[LeaseController],
        limit_s: float,
    ) -> None:
        self._controllers = controllers
        self._limit_s = limit_s
        self._deadline = _start_times.setdefault(interruption, clock.now()) + limit_s

    @property
    def is_over(self) -> bool:
        """Whether no lease protects the thread, or an inner block has used up the time."""
        return self._is_due() or not self._list_protecting()

    async def run(
        self,
        is_running: Callable[[], bool],
        pause: Callable[[float], Awaitable[asyncio.CancelledError | None]],
        warning: str,
    ) -> asyncio.CancelledError | None:
        """Wait for the thread. Return the last cancellation that arrived meanwhile, if any.

        Args:
            is_running: Returns whether the thread is still working.
            pause: Waits for at most the given seconds, and returns a cancellation like this method.
            warning: What to log at the limit, with placeholders for the lock's name and the limit.
        """
        cancelled = None
        while is_running() and (protecting := self._list_protecting()):
            if self._is_due():
                for controller in protecting:
                    fields = controller.log_fields
                    logger.warning(warning, controller.name, self._limit_s, extra=fields)
                break
            cancelled = await pause(self._deadline - clock.now()) or cancelled
        return cancelled

    def _is_due(self) -> bool:
        return self._deadline <= clock.now() + clock.TIMER_TICK_S

    def _list_protecting(self) -> list[LeaseController]:
        now = clock.now()
        return [controller for controller in self._controllers if controller.protected_until > now]
