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
_CLEANUP_TIMEOUT_S: Final = 1.0
# In a long outage each acquisition in vain leaves something to be released.
_MAX_LONG_RUNNING_TASKS: Final = 1000


class BackgroundTasks:
    """Tasks that go on after their callers have left, until `drain`.

    Bound: one for each acquisition that is given up and each request that is late, each at most
    one request's time; and what `start_long_running` has.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._long_running: set[asyncio.Task[Any]] = set()  # Those of `start_long_running`.
        self._draining = asyncio.Event()

    @property
    def is_draining(self) -> bool:
        """Whether what goes on is to end."""
        return self._draining.is_set()

    def start(
        self, coroutine: Coroutine[Any, Any, _T], action: str, name: str | None = None
    ) -> asyncio.Task[_T | None]:
        """Run *coroutine* in a task of its own; a failure is logged, for nobody waits for it."""
        task = asyncio.get_running_loop().create_task(
            _run_and_log_errors(coroutine, action, name),
            name=f"aiodlock {_describe_action(action, name)}",
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # One that is cancelled before its first step would leave it unawaited.
        task.add_done_callback(lambda _: coroutine.close())
        return task

    def start_long_running(
        self, coroutine: Coroutine[Any, Any, object], action: str, name: str
    ) -> None:
        """As `start`, for work that may take long: it looks at `is_draining` between its tries.

        Bound: `_MAX_LONG_RUNNING_TASKS` at once; beyond that the work is not done.
        """
        if self.is_draining or len(self._long_running) >= _MAX_LONG_RUNNING_TASKS:
            coroutine.close()
            return
        task = self.start(coroutine, action, name)
        self._long_running.add(task)
        task.add_done_callback(self._long_running.discard)

    async def run_shielded(
        self, coroutine: Coroutine[Any, Any, object], action: str, name: str | None = None
    ) -> asyncio.CancelledError | None:
        """Start *coroutine*, then `wait_shielded` it, for 1 s at most."""
        return await wait_shielded(self.start(coroutine, action, name), timeout=_CLEANUP_TIMEOUT_S)

    async def sleep(self, seconds: float) -> None:
        """For what goes on, between two tries; `drain` ends it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._draining.wait()

    async def wait_for_short_tasks(self) -> None:
        """Wait until every task has ended, but for what goes on."""
        while tasks := self._tasks - self._long_running:
            await asyncio.wait(tasks)

    async def drain(self) -> None:
        """Wait until every task has ended."""
        self._draining.set()
        while self._tasks:
            await asyncio.wait(tuple(self._tasks))


async def wait_shielded(
    task: asyncio.Future[Any], *, timeout: float
) -> asyncio.CancelledError | None:
    """Wait at most *timeout* seconds for *task*, however often the caller is cancelled.

    The anyio shield keeps a cancelled scope from cancelling at every await; native cancels get
    through it, so they are remembered.

    Returns:
        The last cancel that arrived meanwhile, for the caller to raise.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    cancelled = None
    with anyio.CancelScope(shield=True):
        while not task.done() and (remaining := deadline - loop.time()) > 0:
            try:
                await asyncio.wait((task,), timeout=remaining)
            except asyncio.CancelledError as error:
                cancelled = error
    return cancelled


async def _run_and_log_errors(
    coroutine: Coroutine[Any, Any, _T], action: str, name: str | None
) -> _T | None:
    try:
        return await coroutine
    except Exception as error:
        _log.warning(
            "Background task failed while %s: %s",
            _describe_action(action, name),
            error,
            extra={"lock_name": name},
        )
        return None


def _describe_action(action: str, name: str | None) -> str:
    return action if name is None else f"{action} {name!r}"


async def cancel_and_wait(*tasks: asyncio.Task[Any] | None) -> None:
    """Cancel those of *tasks* that there are, and wait for their end."""
    if running := [task for task in tasks if task is not None and task.cancel()]:
        await asyncio.wait(running)


def can_await(error: BaseException | None) -> bool:
    """Whether a block that ends with *error* can still await.

    A coroutine that is destroyed cannot; an async generator that is closed, in a loop, can. Where
    GeneratorExit was thrown in tells which: it may have passed others on its way.
    """
    if not isinstance(error, GeneratorExit):
        return True
    thrown_at = error.__traceback__
    while thrown_at is not None and thrown_at.tb_next is not None:
        thrown_at = thrown_at.tb_next
    if thrown_at is None or get_running_loop_or_none() is None:
        return False
    return bool(thrown_at.tb_frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR)


def get_running_loop_or_none() -> asyncio.AbstractEventLoop | None:
    """The loop that runs in this thread; without it, nothing can be awaited here."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def get_current_task_or_none() -> asyncio.Task[object] | None:
    """The current task, if there is one."""
    return asyncio.current_task() if get_running_loop_or_none() is not None else None
