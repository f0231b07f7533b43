"""A program that locks in every way and prints what came of it; tests run it under many flags.

It asserts nothing (`python -O` takes asserts away): whoever runs it compares.
"""

from __future__ import annotations

import asyncio
import json
import time

from aiodlock import LeaseLostError, LockClient, LockInfo, LockTimeout
from tests.support.polling import wait_until

TTL_S = 6.0


async def run_lifecycle(url: str) -> dict[str, object]:
    """What a lock's life looks like, step by step."""
    asyncio.get_running_loop().slow_callback_duration = 60  # A loaded machine is no news here.
    results: dict[str, object] = {}
    async with LockClient.from_url(url) as client, LockClient.from_url(url) as other_client:
        lock = client.lock("life", ttl=TTL_S)

        async def has_two_waiters() -> bool:
            return (await lock.inspect()).waiters == 2

        async with lock as lease:
            results["held"] = lease.is_held
            results["second"] = await other_client.lock("life").try_acquire()
            try:
                await other_client.lock("life").acquire(wait_timeout=0)
            except LockTimeout as timeout:
                results["in the way"] = timeout.holder == lease.holder
            waiting = asyncio.create_task(other_client.lock("life").acquire())
            cancelled = asyncio.create_task(other_client.lock("life").acquire())
            await wait_until(has_two_waiters)
            cancelled.cancel()
            await asyncio.wait((cancelled,))
            results["cancelled"] = cancelled.cancelled()
            deadline = time.monotonic() + lease.remaining
            await wait_until(lambda: time.monotonic() + lease.remaining > deadline + 1)  # Renewed.
            results["kept"] = lease.state
            lease.check(0.001)
        next_lease = await waiting
        results["in order"] = next_lease.fencing_token > lease.fencing_token
        await client.lock("life").break_lock()
        try:
            async with next_lease:
                await next_lease.extend()
        except LeaseLostError as lost:
            results["lost"] = lost.reason.name
        results["free"] = await lock.inspect() == LockInfo(False, None, None, None, 0)
        return results


EXPECTED_RESULTS = {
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

        results = uvloop.run(run_lifecycle(url))
    else:
        results = asyncio.run(run_lifecycle(url))
    print(json.dumps(results))
