"""When a client that is cut off together with its primary stops using it, on the virtual clock."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest

from aiodlock import LeaseLostError, LockClient, LostReason, ServerUnreachableError
from tests.support import leaks
from tests.support.internals import _gate
from tests.support.redis import traffic
from tests.support.virtual.sentinel import SentinelDeployment

DOWN_AFTER_S = 5
CAUSE = "cut off .*by a network partition"


@pytest.fixture
async def deployment(virtual_loop):
    async with AsyncExitStack() as stack:
        deployment = SentinelDeployment(virtual_loop, stack)
        deployment.old.replicas_silent_since = [None]
        set_down_after(deployment, DOWN_AFTER_S)
        yield deployment


def set_down_after(deployment, seconds):
    for sentinel in deployment.sentinels:
        sentinel.down_after_s = seconds


def partition(deployment, sentinels=slice(None)):
    deployment.old.replicas_silent_since = [time.monotonic()]
    for sentinel in deployment.sentinels[sentinels]:
        sentinel.freeze()


def heal_sentinels(deployment):
    for sentinel in deployment.sentinels:
        sentinel.thaw()


async def connect(deployment, **options):
    """Return a client that has heard from the Sentinels."""
    locks = await deployment.stack.enter_async_context(LockClient(deployment.redis(), **options))
    await use_lock(locks)
    return locks


async def use_lock(locks):
    async with locks.lock("other", wait_timeout=3):
        pass


def list_cut_off_warnings(caplog):
    return [line for line in traffic.logged_warnings(caplog) if "Locks are unavailable" in line]


@pytest.mark.parametrize("down_after_s", [1, 1.1, 5, 30])
@pytest.mark.parametrize("phase_s", [0.0, 0.15, 0.3, 0.45, 0.55, 0.75, 0.9])
async def test_lease_ends_before_a_promoted_replica_grants_anything(
    deployment, down_after_s, phase_s
):
    """The Sentinels promote after `down_after_s` at the earliest, and a grace period follows."""
    set_down_after(deployment, down_after_s)
    locks = await connect(deployment)
    await asyncio.sleep(1 + phase_s)
    partition(deployment)
    partitioned_at = time.monotonic()
    lease = await locks.lock("a").acquire()
    async with asyncio.timeout(60):
        assert await lease.wait_lost() is LostReason.PARTITIONED
    elapsed_s = time.monotonic() - partitioned_at
    round_trips_s = 0.4  # Room for a real network and a busy event loop.
    assert down_after_s < elapsed_s < down_after_s + _gate.PROMOTION_GRACE_PERIOD_S - round_trips_s
    await locks.aclose()


async def test_loss_and_refusal_name_their_cause_and_one_warning_is_logged(deployment, caplog):
    locks = await connect(deployment)
    partition(deployment)
    with pytest.raises(LeaseLostError, match=CAUSE) as lost:
        async with locks.lock("a"):
            await asyncio.sleep(60)
    assert lost.value.reason is LostReason.PARTITIONED
    for _ in range(30):
        with pytest.raises(ServerUnreachableError, match=CAUSE):
            await locks.lock("b").try_acquire()
        with pytest.raises(ServerUnreachableError, match=CAUSE):
            await locks.lock("b").acquire(wait_timeout=3)
    assert len(list_cut_off_warnings(caplog)) == 1
    await locks.aclose()
    assert not leaks.count_tasks()


async def test_replicated_lease_runs_until_its_deadline(deployment):
    """A promoted replica has this lease, and keeps others out until it expires."""
    locks = await connect(deployment)
    lease = await locks.lock("a", ttl=60).acquire()
    await asyncio.sleep(3)
    partition(deployment)
    await asyncio.sleep(50)
    assert lease.is_held
    assert await lease.wait_lost() is LostReason.UNREACHABLE
    await locks.aclose()


async def test_lease_that_was_renewed_during_the_partition_ends(deployment):
    locks = await connect(deployment)
    lease = await locks.lock("a", ttl=30).acquire()
    await asyncio.sleep(8)
    partition(deployment)
    await asyncio.sleep(DOWN_AFTER_S + _gate.PROMOTION_GRACE_PERIOD_S)
    assert not lease.is_held
    assert await lease.wait_lost() is LostReason.PARTITIONED
    await locks.aclose()


@pytest.mark.parametrize("recovered", ["Sentinels", "replica"])
async def test_client_stays_cut_off_until_either_sign_of_the_partition_ends(
    deployment, caplog, recovered
):
    locks = await connect(deployment)
    partition(deployment)
    await asyncio.sleep(20)
    deployment.old.replicas_silent_since = []  # As after `repl-timeout`.
    for _ in range(40):  # This outlasts the time for which the client keeps a Sentinel's report.
        with pytest.raises(ServerUnreachableError, match=CAUSE):
            await use_lock(locks)
    await asyncio.sleep(10)  # An idle client stops asking the servers.
    if recovered == "Sentinels":
        heal_sentinels(deployment)
    else:
        deployment.old.replicas_silent_since = [None]
    await use_lock(locks)
    assert len(list_cut_off_warnings(caplog)) == 1


async def test_second_partition_is_detected_too(deployment, caplog):
    locks = await connect(deployment)
    for _ in range(2):
        partition(deployment)
        await asyncio.sleep(20)
        with pytest.raises(ServerUnreachableError, match=CAUSE):
            await use_lock(locks)
        heal_sentinels(deployment)
        deployment.old.replicas_silent_since = [None]
        await use_lock(locks)
        await asyncio.sleep(5)
    assert len(list_cut_off_warnings(caplog)) == 2


async def test_partition_that_is_too_short_for_a_failover_costs_no_lease(deployment, caplog):
    locks = await connect(deployment)
    partition(deployment)
    async with locks.lock("a"):
        await asyncio.sleep(DOWN_AFTER_S)
        heal_sentinels(deployment)
        deployment.old.replicas_silent_since = [None]
        await asyncio.sleep(20)
    assert not list_cut_off_warnings(caplog)


@pytest.mark.parametrize(
    ("silent_count", "quorum", "is_cut_off"), [(1, 1, False), (2, 2, True), (2, 3, False)]
)
async def test_only_enough_sentinels_for_a_failover_count(
    deployment, caplog, silent_count, quorum, is_cut_off
):
    for sentinel in deployment.sentinels:
        sentinel.quorum = quorum
    await connect(deployment)
    await asyncio.sleep(1)
    partition(deployment, slice(silent_count))
    await asyncio.sleep(20)
    assert bool(list_cut_off_warnings(caplog)) is is_cut_off


async def test_sentinel_that_is_listed_twice_has_one_vote(deployment, caplog):
    deployment.sentinels[1] = deployment.sentinels[0]
    locks = await connect(deployment)
    await asyncio.sleep(1)
    partition(deployment, slice(2))
    await asyncio.sleep(20)
    await use_lock(locks)
    assert not list_cut_off_warnings(caplog)


async def test_failover_grace_of_zero_turns_the_rule_off(deployment):
    locks = await connect(deployment, failover_grace=0)
    partition(deployment)
    async with locks.lock("a"):
        await asyncio.sleep(60)
        await use_lock(locks)


@pytest.mark.parametrize(("silent_count", "probe_count"), [(0, 0), (1, 0), (3, 1)])
async def test_primary_with_a_working_replica_is_probed_once_per_loss_of_the_sentinels(
    deployment, silent_count, probe_count
):
    await connect(deployment)
    await asyncio.sleep(1)
    connection_count = deployment.old.total_connections
    for sentinel in deployment.sentinels[:silent_count]:
        sentinel.freeze()
    await asyncio.sleep(120)
    assert deployment.old.total_connections == connection_count + probe_count


@pytest.mark.parametrize("closed_after_s", [2.4, 2.7, 3.0, 3.3])
async def test_closing_the_client_during_a_probe_leaves_nothing_behind(deployment, closed_after_s):
    locks = await connect(deployment)
    partition(deployment)
    await asyncio.sleep(closed_after_s)
    await locks.aclose()
    assert not leaks.count_tasks()
