"""A program that locks in every way and prints what came of it; tests run it under many flags.

It asserts nothing (`python -O` takes asserts away): whoever runs it compares.
"""

from __future__ import annotations

import asyncio
import json
import time

from aiodlock import LeaseLostError, LockClient, LockInfo, LockTimeout
from tests.support.polling import until

TTL_S = 6.0


async def whole_life(url: str) -> dict[str, object]:
    """What a lock's life looks like, step by step."""
    asyncio.get_running_loop().slow_callback_duration = 60  # A loaded machine is no news here.
    seen: dict[str, object] = {}
    async with LockClient.from_url(url) as ours, LockClient.from_url(url) as others:
        lock = ours.lock("life", ttl=TTL_S)

        async def two_wait() -> bool:
            return (await lock.inspect()).waiters == 2

        async with lock as lease:
            seen["held"] = lease.is_held
            seen["second"] = await others.lock("life").try_acquire()
            try:
                await others.lock("life").acquire(wait_timeout=0)
            except LockTimeout as timeout:
                seen["in the way"] = timeout.holder == lease.holder
            waiting = asyncio.create_task(others.lock("life").acquire())
            cancelled = asyncio.create_task(others.lock("life").acquire())
            await until(two_wait)
            cancelled.cancel()
            await asyncio.wait((cancelled,))
            seen["cancelled"] = cancelled.cancelled()
            deadline = time.monotonic() + lease.remaining
            await until(lambda: time.monotonic() + lease.remaining > deadline + 1)  # Renewed.
            seen["kept"] = lease.state
            lease.check(0.001)
        next_lease = await waiting
        seen["in order"] = next_lease.fencing_token > lease.fencing_token
        await ours.lock("life").break_lock()
        try:
            async with next_lease:
                await next_lease.extend()
        except LeaseLostError as lost:
            seen["lost"] = lost.reason.name
        seen["free"] = await lock.inspect() == LockInfo(False, None, None, None, 0)
        return seen


WHOLE_LIFE = {
    "held": True,
    "second": None,
    "in the way": True,
    "cancelled": True,
    "kept": "held",
    "in order": True,
    "lost": "DELETED",
    "free": True,
}
"""What it must print."""


def main(url: str, loop: str) -> None:
    """Run it on asyncio's own loop, or on that of `uvloop`, and print what was seen."""
    if loop == "uvloop":
        import uvloop

        seen = uvloop.run(whole_life(url))
    else:
        seen = asyncio.run(whole_life(url))
    print(json.dumps(seen))
