"""Run blocking code under a lock without releasing the lock early."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import math
import threading
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from .._core.errors import LeaseLostError
from .._core.tasks import wait_shielded

_P = ParamSpec("_P")
_T = TypeVar("_T")

_log = logging.getLogger("aiodlock")


async def run_in_thread(function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
    """Run a blocking function in a thread, and wait for it even if the caller is cancelled.

    Use this instead of `asyncio.to_thread` while you hold a lock. A thread cannot be interrupted,
    so cancelling `asyncio.to_thread` releases the lock while the function is still running.

    The lease can still be lost through an outage, `max_hold`, `break_lock()` or closing the client.
    A long function should call `lease.check()` between its steps.

    If the call is cancelled before the function has started, the function is skipped. Otherwise the
    cancellation, including that of `asyncio.timeout`, is delayed until the function ends, with no
    time limit. The function's result is then discarded. If it raised an exception other than
    `LeaseLostError`, that exception is logged.

    Args:
        function: Runs in the event loop's default executor, with a copy of the current context.
        args: Positional arguments for the function.
        kwargs: Keyword arguments for the function.

    Returns:
        The function's result.

    Raises:
        TypeError: The function is async.
        Exception: Whatever the function raises.
    """
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"run_in_thread() takes a blocking function; await {function!r} directly")
    # Taken by the thread when it starts or by a cancellation, whichever comes first.
    start_guard = threading.Lock()

    def call() -> _T:
        if not start_guard.acquire(blocking=False):
            raise asyncio.CancelledError
        try:
            return function(*args, **kwargs)
        except StopIteration as error:  # Before Python 3.12, the future would never complete.
            raise RuntimeError(
                "The function passed to run_in_thread() raised StopIteration"
            ) from error

    # This must not be a task, because asyncio.run() cancels every task at shutdown.
    future = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, call)
    try:
        await asyncio.wait((future,))
    except asyncio.CancelledError:
        if start_guard.acquire(blocking=False):
            future.cancel()
            raise
        await wait_shielded(future, timeout=math.inf)
        if (error := future.exception()) is not None and not isinstance(error, LeaseLostError):
            _log.error("A thread failed after its caller was cancelled: %s", error, exc_info=error)
        raise
    return future.result()
