"""A client that loses its connection checks its leases, because the server may have lost them."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import pytest

from aiodlock import LeaseLostError, LockClient, LostReason
from aiodlock.testing import LockServer
from tests.backends.redis.test_sentinel_failover import SentinelDeployment
from tests.conftest import MakeClient
from tests.support.holders import (
    LOCK_TYPES,
    find_timers,
    get_lease,
    start_holder,
    warm_up,
    watchdog_task_names,
)
from tests.support.internals import Watchdog
from tests.support.proxy import ChaosProxy
from tests.support.recorder import RecordingObserver
from tests.support.timing import assert_elapsed
from tests.support.virtual.loop import VirtualLoop

CHECK_DELAY_S = 0.05


@pytest.mark.parametrize("held_s", [0, 1])
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
async def test_holder_learns_of_a_restart_at_once(
    server: LockServer, locks: LockClient, lock_type: str, held_s: float
) -> None:
    """A new lease has no alarm of its own yet."""
    with pytest.raises(LeaseLostError):
        async with LOCK_TYPES[lock_type](locks) as entered:
            await asyncio.sleep(held_s)
            server.restart()
            restarted_at = time.monotonic()
            assert await get_lease(entered).wait_lost() is LostReason.DELETED
            assert_elapsed(restarted_at, CHECK_DELAY_S)


@pytest.mark.parametrize("down_s", [0.3, 3, 5.5])
async def test_holder_learns_of_the_loss_within_a_second_after_an_outage(
    server: LockServer, locks: LockClient, down_s: float
) -> None:
    async with start_holder(locks.lock("n")) as holder:
        server.kill()
        await asyncio.sleep(down_s)
        server.restart()
        restarted_at = time.monotonic()
        await holder.wait_lost()
        assert_elapsed(restarted_at, up_to=1 + CHECK_DELAY_S)


async def test_restart_just_after_a_check_is_noticed_by_the_next_check(
    server: LockServer, make_client: MakeClient, proxy: ChaosProxy
) -> None:
    async with start_holder(make_client(proxy.url).lock("n")) as holder:
        proxy.kill_connections()
        dropped_at = time.monotonic()
        await asyncio.sleep(0.2)
        server.restart()
        await holder.wait_lost()
        assert_elapsed(dropped_at, CHECK_DELAY_S + 1)


async def test_holder_learns_of_a_sentinel_failover_within_a_poll(
    virtual_loop: VirtualLoop,
) -> None:
    async with AsyncExitStack() as stack:
        deployment = SentinelDeployment(virtual_loop, stack)
        locks = await deployment.locks()
        async with start_holder(locks.lock("n")) as holder:
            deployment.announce()
            announced_at = time.monotonic()
            await holder.wait_lost()
            assert_elapsed(announced_at, up_to=0.5 + CHECK_DELAY_S + 0.01)


async def test_constant_drops_cost_one_extension_per_second_and_no_lease(
    make_client: MakeClient, proxy: ChaosProxy, caplog: pytest.LogCaptureFixture
) -> None:
    """Other requests reopen the connection after each drop."""
    observer = RecordingObserver()
    locks = await warm_up(make_client(proxy.url, observer=observer))
    async with locks.lock("n"), locks.read_lock("shared"):
        observer.events.clear()
        for _ in range(50):
            assert proxy.kill_connections() == 1
            await asyncio.sleep(0.09)
            await locks.lock("other").inspect()
        assert observer.event_names == ["extended"] * 2 * 5
    assert not caplog.messages


async def test_many_leases_are_checked_one_batch_at_a_time(
    make_client: MakeClient, proxy: ChaosProxy, caplog: pytest.LogCaptureFixture
) -> None:
    locks = await warm_up(make_client(proxy.url))
    leases = await asyncio.gather(*(locks.lock(f"n{i}").acquire() for i in range(250)))
    await asyncio.sleep(2)
    proxy.requests.clear()
    proxy.kill_connections()
    await asyncio.sleep(CHECK_DELAY_S + 0.01)
    for requests in (1, 2, 3, 3):
        assert proxy.requests["EVALSHA"] == requests
        await asyncio.sleep(0.02)
    assert all(lease.remaining > 29 for lease in leases)
    assert all(await asyncio.gather(*(lease.release() for lease in leases)))
    assert not caplog.messages


async def test_drop_does_not_extend_a_manual_lease_or_exceed_max_hold(
    make_client: MakeClient, proxy: ChaosProxy, locks: LockClient
) -> None:
    client = make_client(proxy.url)
    manual = await client.lock("manual", ttl=9, auto_extend=False).acquire()
    limited = await client.lock("limited", ttl=9, max_hold=9).acquire()
    acquired_at = time.monotonic()
    for _ in range(3):
        await asyncio.sleep(2)
        proxy.kill_connections()
    assert await manual.wait_lost() is LostReason.EXPIRED
    assert await limited.wait_lost() is LostReason.MAX_HOLD
    async with locks.multi_lock("manual", "limited"):
        assert_elapsed(acquired_at, 9)


async def test_release_before_the_check_starts_no_watchdog_task(
    make_client: MakeClient, proxy: ChaosProxy
) -> None:
    async with make_client(proxy.url).lock("n"):
        proxy.kill_connections()
        await asyncio.sleep(CHECK_DELAY_S / 2)
        assert not watchdog_task_names()
    await asyncio.sleep(CHECK_DELAY_S)
    assert not watchdog_task_names()


@pytest.mark.parametrize("is_dropped", [False, True])
async def test_closed_client_leaves_no_check_behind(
    make_client: MakeClient, proxy: ChaosProxy, is_dropped: bool
) -> None:
    """Closing the client also closes its connection."""
    async with make_client(proxy.url) as locks, locks.lock("n"):
        if is_dropped:
            proxy.kill_connections()
            await asyncio.sleep(0.001)
    assert not find_timers(Watchdog)
