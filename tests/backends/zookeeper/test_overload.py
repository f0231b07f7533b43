"""A client that sends more than its link can carry, on the virtual clock."""

import asyncio
import time
from collections.abc import AsyncIterator
from functools import partial

import pytest

from aiodlock import LockClient, LockError, ServerUnreachableError
from tests.support.virtual.loop import VirtualLoop
from tests.support.virtual.zookeeper import FakeConnection, FakeEnsemble

BYTES_PER_S = 5000
CALLS_PER_S = 12  # About what that link can carry.


@pytest.fixture
def fake() -> FakeEnsemble:
    return FakeEnsemble(bytes_per_s=BYTES_PER_S)


@pytest.fixture
async def locks(fake: FakeEnsemble, virtual_loop: VirtualLoop) -> AsyncIterator[LockClient]:
    port = virtual_loop.listen(partial(FakeConnection, fake, "127.0.0.1"))
    async with LockClient.from_url(f"zookeeper://127.0.0.1:{port}") as client:
        yield client


async def use(locks: LockClient, name: str, **options) -> bool:
    """Return whether the lock was acquired."""
    try:
        async with locks.lock(name, **options):
            return True
    except LockError:
        return False


async def start_calls(
    locks: LockClient, prefix: str, *, per_s: int, seconds: int, **options
) -> list[asyncio.Task[bool]]:
    calls = []
    for number in range(per_s * seconds):
        calls.append(asyncio.create_task(use(locks, f"{prefix}:{number}", **options)))
        await asyncio.sleep(1 / per_s)
    return calls


def start_burst(locks: LockClient, **options) -> asyncio.Future[list[bool]]:
    """Send acquire requests that the ensemble takes 6 s to read."""
    return asyncio.gather(*(use(locks, f"burst:{number}", **options) for number in range(100)))


@pytest.mark.parametrize("wait_timeout", [0, 5, None])
async def test_service_returns_and_the_lease_survives(
    locks: LockClient, fake: FakeEnsemble, wait_timeout: float | None
) -> None:
    start = partial(start_calls, locks, wait_timeout=wait_timeout)
    async with locks.lock("held") as lease:
        earlier = await start("excess", per_s=3 * CALLS_PER_S, seconds=20)
        earlier += await start("recovery", per_s=CALLS_PER_S // 3, seconds=10)
        pending = [call for call in earlier if not call.done()]
        later = await start("calm", per_s=CALLS_PER_S // 3, seconds=10)
        served = sum(call.done() and call.result() for call in pending + later)
        assert served >= len(later)
        await asyncio.gather(*earlier)
        assert all(await asyncio.gather(*later))
        assert lease.state == "held"
    assert fake.znodes == []


async def test_new_acquisition_sends_nothing_behind_requests_that_timed_out(
    locks: LockClient, fake: FakeEnsemble
) -> None:
    burst = start_burst(locks, wait_timeout=1)
    await asyncio.sleep(2.5)
    with pytest.raises(ServerUnreachableError, match="still answering requests that timed out"):
        await locks.lock("late").try_acquire()
    await burst
    await asyncio.sleep(30)
    assert not any("late" in path for path in fake.created_paths)


async def test_extension_waits_for_its_reply_in_a_backlog(locks: LockClient) -> None:
    async with locks.lock("held") as lease:
        await asyncio.sleep(7)
        burst = start_burst(locks, wait_timeout=1)
        for _ in range(200):
            await asyncio.sleep(0.1)
            assert lease.state == "held"
        await burst


async def test_release_is_not_repeated_in_a_backlog(locks: LockClient, fake: FakeEnsemble) -> None:
    leases = [
        await locks.lock(f"job:{number}", auto_extend=False).acquire() for number in range(50)
    ]
    fake.bytes_per_s = 1000
    fake.lock_requests = 0
    await asyncio.gather(*(lease.release() for lease in leases), return_exceptions=True)
    await asyncio.sleep(30)
    assert fake.znodes == []
    assert fake.lock_requests == 2 * len(leases)  # One for the znode, and one for its parent.


async def test_expired_znode_is_deleted_once_in_a_backlog(
    locks: LockClient, fake: FakeEnsemble
) -> None:
    fake.bytes_per_s = 10**6  # The leases expire together.
    leases = [
        await locks.lock(f"job:{number}", auto_extend=False).acquire() for number in range(50)
    ]
    fake.bytes_per_s = 1000
    fake.lock_requests = 0
    await asyncio.sleep(60)
    assert fake.znodes == []
    assert fake.lock_requests == 2 * len(leases)


async def test_pings_in_a_backlog_do_not_cause_a_reconnect(
    locks: LockClient, fake: FakeEnsemble
) -> None:
    """With a short TTL, the backlog lasts for most of the session timeout."""
    burst = start_burst(locks, ttl=5, wait_timeout=1)
    await asyncio.sleep(5.5)
    assert not await use(locks, "late", ttl=5, wait_timeout=0.1)
    assert fake.connections == 1
    await burst


async def test_client_closes_in_a_backlog(locks: LockClient) -> None:
    burst = start_burst(locks, wait_timeout=1)
    await burst
    started_at = time.monotonic()
    await locks.aclose()
    assert time.monotonic() - started_at < 5.1  # Two rounds of releases, and closing the session.


async def test_slow_link_is_not_a_backlog(locks: LockClient, fake: FakeEnsemble) -> None:
    """Replies take most of the request timeout, but none is overdue."""
    fake.bytes_per_s = 10**6
    assert await use(locks, "first")
    calls = []
    for tenths in range(1, 19):
        fake.latency_s = tenths / 10
        calls += await start_calls(locks, f"job:{tenths}", per_s=20, seconds=1, wait_timeout=2)
    assert all(await asyncio.gather(*calls))


async def test_blocked_event_loop_is_not_a_backlog(
    locks: LockClient, fake: FakeEnsemble, virtual_loop: VirtualLoop
) -> None:
    assert await use(locks, "first")
    fake.latency_s = 0.08
    earlier = asyncio.create_task(use(locks, "earlier"))
    await asyncio.sleep(0.01)
    virtual_loop.block(2.2)
    assert await use(locks, "later", wait_timeout=0)
    assert await earlier
