"""How a store asks its server: in time, whatever becomes of the caller, and again.

How to think about it: a request that has left cannot be taken back. If it were cancelled with its
caller, nobody would learn what it did. So it has a task of its own, which ends with the answer or
at its time limit; the caller only waits for that task.

Redis needs none of this: there a request is a future that its connection resolves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from .._core import clock
from .._core.backend import TransientError

_T = TypeVar("_T")

_RETRY_DELAY_S: Final = 0.05


class InflightRequests:
    """The requests that are under way. Bound: each ends after *request_timeout* seconds."""

    def __init__(self, request_timeout: float) -> None:
        self._request_timeout = request_timeout
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, request: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run *request* in a task; only its time limit cancels it, which raises `TransientError`."""

        async def run_with_timeout() -> _T:
            try:
                async with asyncio.timeout(self._request_timeout):
                    return await request
            except TimeoutError:
                raise _make_timeout_error(self._request_timeout) from None

        def on_done(task: asyncio.Task[_T]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                request.close()  # It may not have begun.
            else:
                task.exception()  # Its caller may have left.

        task = asyncio.create_task(run_with_timeout(), name="aiodlock request")
        self._tasks.add(task)
        task.add_done_callback(on_done)
        return task

    async def drain(self) -> None:
        """Wait until all have ended."""
        while self._tasks:
            await asyncio.wait(tuple(self._tasks))


async def wait_for_reply(request: asyncio.Future[_T], timeout: float) -> _T:
    """What *request* comes to *timeout* so many seconds, else `TransientError`; it goes on then."""
    await asyncio.wait((request,), timeout=max(timeout, 0))
    if not request.done() or request.cancelled():
        raise _make_timeout_error(timeout)
    return request.result()


async def retry_request(request: Callable[[float], Awaitable[_T]], timeout: float) -> _T:
    """Call *request*, with the seconds that are left, until it raises no `TransientError` or time is up."""
    deadline = clock.now() + timeout
    while True:
        try:
            return await request(deadline - clock.now())
        except TransientError:
            if clock.now() + _RETRY_DELAY_S >= deadline:
                raise
        await asyncio.sleep(_RETRY_DELAY_S)


def _make_timeout_error(seconds: float) -> TransientError:
    return TransientError(f"no response within {max(seconds, 0):.2g} s")
