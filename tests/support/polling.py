"""Waiting for what another task, process or machine brings about."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable

POLL_INTERVAL_S = 0.002
# Long enough that only a hung test reaches it, however slow the machine is.
HANG_TIMEOUT_S = 30.0


async def wait_until(
    condition: Callable[[], object | Awaitable[object]], timeout_s: float = HANG_TIMEOUT_S
) -> None:
    """Return once *condition* holds; fail if it does not within *timeout_s* seconds.

    Args:
        condition: Asked again and again; may be async, to ask a server.
        timeout_s: Far more than it should take: a bound on hanging, not a measurement.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    async with asyncio.timeout(timeout_s):
        while loop.time() < deadline:  # On 3.11 redis-py may swallow the cancel of a timeout.
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await asyncio.sleep(POLL_INTERVAL_S)
        raise TimeoutError


async def wait_for_cancellation() -> None:
    """Wait for a cancel, which must come."""
    loop = asyncio.get_running_loop()
    never = loop.create_future()
    alarm = loop.call_later(HANG_TIMEOUT_S, never.set_exception, AssertionError("no cancel came"))
    try:
        await never
    finally:
        alarm.cancel()
