"""Work that outlives its caller; where we run: whether there is a loop, a task, a way to await."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

import anyio

_T = TypeVar("_T")

_log = logging.getLogger("aiodlock")

# How long a cancelled caller waits for its own clean-up.
_CANCELLED_S: Final = 1.0
# In a long outage each acquisition in vain leaves something to be released.
_PATIENT_MAX: Final = 1000


class Background:
    """Tasks that go on after their callers have left, until `drain`.

    Bound: one for each acquisition that is given up and each request that is late, each at most
    one request's time; and what `go_on` has.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._patient: set[asyncio.Task[Any]] = set()  # Those of `go_on`.
        self._draining = asyncio.Event()

    @property
    def is_draining(self) -> bool:
        """Whether what goes on is to end."""
        return self._draining.is_set()

    def start(
        self, work: Coroutine[Any, Any, _T], what: str, name: str | None = None
    ) -> asyncio.Task[_T | None]:
        """Run *work* in a task of its own; a failure is logged, for nobody waits for it."""
        task = asyncio.get_running_loop().create_task(
            _logged(work, what, name), name=f"aiodlock {_about(what, name)}"
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # One that is cancelled before its first step would leave it unawaited.
        task.add_done_callback(lambda _: work.close())
        return task

    def go_on(self, work: Coroutine[Any, Any, object], what: str, name: str) -> None:
        """As `start`, for work that may take long: it looks at `is_draining` between its tries.

        Bound: `_PATIENT_MAX` at once; beyond that the work is not done.
        """
        if self.is_draining or len(self._patient) >= _PATIENT_MAX:
            work.close()
            return
        task = self.start(work, what, name)
        self._patient.add(task)
        task.add_done_callback(self._patient.discard)

    async def finish(
        self, work: Coroutine[Any, Any, object], what: str, name: str | None = None
    ) -> asyncio.CancelledError | None:
        """Start *work*, then `outlast` it, for 1 s at most."""
        return await outlast(self.start(work, what, name), within=_CANCELLED_S)

    async def pause(self, seconds: float) -> None:
        """For what goes on, between two tries; `drain` ends it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._draining.wait()

    async def settle(self) -> None:
        """Wait until every task has ended, but for what goes on."""
        while tasks := self._tasks - self._patient:
            await asyncio.wait(tasks)

    async def drain(self) -> None:
        """Wait until every task has ended."""
        self._draining.set()
        while self._tasks:
            await asyncio.wait(tuple(self._tasks))


async def outlast(task: asyncio.Future[Any], *, within: float) -> asyncio.CancelledError | None:
    """Wait at most *within* seconds for *task*, however often the caller is cancelled.

    The anyio shield keeps a cancelled scope from cancelling at every await; native cancels get
    through it, so they are remembered.

    Returns:
        The last cancel that arrived meanwhile, for the caller to raise.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + within
    cancelled = None
    with anyio.CancelScope(shield=True):
        while not task.done() and (left := end - loop.time()) > 0:
            try:
                await asyncio.wait((task,), timeout=left)
            except asyncio.CancelledError as error:
                cancelled = error
    return cancelled


async def _logged(work: Coroutine[Any, Any, _T], what: str, name: str | None) -> _T | None:
    try:
        return await work
    except Exception as error:
        _log.warning("%s failed: %s", _about(what, name), error, extra={"lock_name": name})
        return None


def _about(what: str, name: str | None) -> str:
    return what if name is None else f"{what} {name!r}"


async def stop(*tasks: asyncio.Task[Any] | None) -> None:
    """Cancel those of *tasks* that there are, and wait for their end."""
    if running := [task for task in tasks if task is not None and task.cancel()]:
        await asyncio.wait(running)


def may_await(error: BaseException | None) -> bool:
    """Whether a block that ends with *error* can still await.

    A coroutine that is destroyed cannot; an async generator that is closed, in a loop, can. Where
    GeneratorExit was thrown in tells which: it may have passed others on its way.
    """
    if not isinstance(error, GeneratorExit):
        return True
    thrown_at = error.__traceback__
    while thrown_at is not None and thrown_at.tb_next is not None:
        thrown_at = thrown_at.tb_next
    if thrown_at is None or running_loop() is None:
        return False
    return bool(thrown_at.tb_frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The loop that runs in this thread; without it, nothing can be awaited here."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def running_task() -> asyncio.Task[object] | None:
    """The current task, if there is one."""
    return asyncio.current_task() if running_loop() is not None else None
