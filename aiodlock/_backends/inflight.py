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
from .._core.backend import NoAnswer

_T = TypeVar("_T")

_AGAIN_S: Final = 0.05


class Requests:
    """The requests that are under way. Bound: each ends after *request_timeout* seconds."""

    def __init__(self, request_timeout: float) -> None:
        self._request_timeout = request_timeout
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, request: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run *request* in a task; only its time limit cancels it, which raises `NoAnswer`."""

        async def in_time() -> _T:
            try:
                async with asyncio.timeout(self._request_timeout):
                    return await request
            except TimeoutError:
                raise _too_late(self._request_timeout) from None

        def end(task: asyncio.Task[_T]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                request.close()  # It may not have begun.
            else:
                task.exception()  # Its caller may have left.

        task = asyncio.create_task(in_time(), name="aiodlock request")
        self._tasks.add(task)
        task.add_done_callback(end)
        return task

    async def drain(self) -> None:
        """Wait until all have ended."""
        while self._tasks:
            await asyncio.wait(tuple(self._tasks))


async def answer(request: asyncio.Future[_T], within: float) -> _T:
    """What *request* comes to *within* so many seconds, else `NoAnswer`; it goes on then."""
    await asyncio.wait((request,), timeout=max(within, 0))
    if not request.done() or request.cancelled():
        raise _too_late(within)
    return request.result()


async def insist(ask: Callable[[float], Awaitable[_T]], within: float) -> _T:
    """Call *ask*, with the seconds that are left, until it raises no `NoAnswer` or time is up."""
    end = clock.now() + within
    while True:
        try:
            return await ask(end - clock.now())
        except NoAnswer:
            if clock.now() + _AGAIN_S >= end:
                raise
        await asyncio.sleep(_AGAIN_S)


def _too_late(seconds: float) -> NoAnswer:
    return NoAnswer(f"no answer within {max(seconds, 0):.2g} s")
