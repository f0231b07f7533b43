"""The ways in which a call in a `cooldown_on_error` block can be left with an unknown result.

Each function takes a client, a lock name and a duration. When it returns, the call has just failed
and the lock has been released.
"""

import asyncio
import contextlib
from typing import Annotated

import pytest

from aiodlock import Lease, LeaseLostError, LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import asgi_client, create_app
from tests.support.polling import HANG_TIMEOUT_S


def fail_call(lease, duration):
    with lease.cooldown_on_error(duration):
        raise TimeoutError


async def start_hanging_call(locks: LockClient, name: str, duration: float) -> asyncio.Task:
    has_started = asyncio.Event()

    async def hold():
        async with locks.lock(name) as lease:
            with lease.cooldown_on_error(duration):
                has_started.set()
                await asyncio.Event().wait()

    task = asyncio.create_task(hold())
    await asyncio.wait_for(has_started.wait(), HANG_TIMEOUT_S)
    return task


async def timed_out(locks, name, duration, **options):
    with pytest.raises(TimeoutError):
        async with locks.lock(name, **options) as lease:
            fail_call(lease, duration)


async def with_a_short_min_hold(locks, name, duration):
    await timed_out(locks, name, duration, min_hold=0.01)


async def followed_by_shorter_calls(locks, name, duration):
    async with locks.lock(name) as lease:
        for seconds in (duration, 0.01):
            with contextlib.suppress(TimeoutError):
                fail_call(lease, seconds)
        with lease.cooldown_on_error(duration):
            pass


async def cancelled_until_the_block_has_exited(locks, name, duration):
    task = await start_hanging_call(locks, name, duration)
    async with asyncio.timeout(HANG_TIMEOUT_S):
        for _ in range(10):
            task.cancel()
            await asyncio.sleep(0)
        await asyncio.wait([task])
    assert task.cancelled()


async def client_closed(locks, name, duration):
    task = await start_hanging_call(locks, name, duration)
    await locks.aclose()
    with pytest.raises(LeaseLostError):
        await task


async def released_inside_the_block(locks, name, duration):
    lease = await locks.lock(name).acquire()
    with lease.cooldown_on_error(duration):
        assert await lease.release()


async def in_a_nested_reentrant_block(locks, name, duration):
    async with locks.lock(name, reentrant=True):
        await timed_out(locks, name, duration, reentrant=True)


async def in_a_multi_lock(locks, name, duration):
    with pytest.raises(TimeoutError):
        async with locks.multi_lock(f"!{name}", name) as leases:
            fail_call(leases, duration)


async def under_locked(locks, name, duration):
    app = create_app(locks)

    @app.post("/")
    async def call(lease: Annotated[Lease, Locked(name, wait_timeout=HANG_TIMEOUT_S)]):
        fail_call(lease, duration)

    with pytest.raises(TimeoutError):
        async with asgi_client(app) as client:
            await client.post("/")


FAILURES = [
    timed_out,
    with_a_short_min_hold,
    followed_by_shorter_calls,
    cancelled_until_the_block_has_exited,
    released_inside_the_block,
    in_a_nested_reentrant_block,
    in_a_multi_lock,
    under_locked,
    client_closed,  # This one is last, so that all of them can share a client.
]
