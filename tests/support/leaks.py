"""What a loop still has when a test believes that all is over: tasks, timers, unseen errors."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.polling import POLL_INTERVAL_S

TASK_SETTLE_TIMEOUT_S = 2.0


def count_tasks() -> Counter[str]:
    """The unfinished tasks beside the current one, counted by the function that they run."""
    current = asyncio.current_task()
    return Counter(
        getattr(task.get_coro(), "__qualname__", repr(task))
        for task in asyncio.all_tasks()
        if task is not current
    )


def pending_timers() -> list[asyncio.TimerHandle]:
    loop: Any = asyncio.get_running_loop()
    return [timer for timer in loop._scheduled if not timer.cancelled()]


async def find_leaked_tasks(before: Counter[str]) -> Counter[str]:
    """The tasks that there are beyond *before*, once they had time to end: empty is well."""
    # Count polls instead of setting a deadline, so that a stalled process uses up no allowance.
    for _ in range(round(TASK_SETTLE_TIMEOUT_S / POLL_INTERVAL_S)):
        if not count_tasks() - before:
            break
        await asyncio.sleep(POLL_INTERVAL_S)
    return count_tasks() - before


@contextmanager
def capture_loop_errors() -> Iterator[list[str]]:
    """Collect what the running loop's exception handler is told."""
    loop = asyncio.get_running_loop()
    errors: list[str] = []
    previous_handler = loop.get_exception_handler()

    def record_error(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        errors.append(f"{context.get('message')}: {context.get('exception')!r}")

    loop.set_exception_handler(record_error)
    try:
        yield errors
    finally:
        loop.set_exception_handler(previous_handler)
