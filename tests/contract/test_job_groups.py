"""Job groups on every backend."""

import asyncio
from datetime import timedelta

import pytest

from tests.backends.etcd.harness import EtcdHarness
from tests.backends.redis import harness as redis_harnesses
from tests.backends.zookeeper.harness import ZooKeeperHarness
from tests.contract.cases import finish_cleanup, new_client_pair
from tests.support.compat import REQUIRES_CLUSTER_SUPPORT
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.servers.etcd import EtcdServer
from tests.support.servers.redis import start_sentinels
from tests.support.servers.zookeeper import ZooKeeperServer

SCHEDULES = {
    "every": {"every": 3600},
    "cron": {"cron": "0 0 1 1 *", "misfire_grace": timedelta(days=366)},
}


async def check_deployment(harness, schedules=SCHEDULES):
    """The old instance stops during its runs, which finish and which the new one does not repeat.

    The continuous job moves to the new instance without waiting for them.
    """
    old, new = await new_client_pair(harness)
    events = []
    has_feed_moved = asyncio.Event()

    async def work(lease):
        events.append(f"{lease.name} started")
        await has_feed_moved.wait()
        events.append(f"{lease.name} finished")

    async def follow_feed():
        if "feed started" in events:
            has_feed_moved.set()
        events.append("feed started")
        await asyncio.Event().wait()

    async def start_jobs(jobs):
        for name, schedule in schedules.items():
            await jobs.start(name, work, **schedule)
        await jobs.start("feed", follow_feed)

    async with new.job_group() as new_jobs:
        async with old.job_group(shutdown_timeout=HANG_TIMEOUT_S) as old_jobs:
            await start_jobs(old_jobs)
            await wait_until(lambda: len(events) == len(schedules) + 1)
            await start_jobs(new_jobs)
        await wait_until(has_feed_moved.is_set)
        # The new instance is ahead in the queue, so it has had its turn when this is granted.
        async with old.lock("cron", wait_timeout=HANG_TIMEOUT_S):
            pass
    for name in schedules:
        assert [each for each in events if name in each] == [f"{name} started", f"{name} finished"]
    await finish_cleanup(new)
    assert await harness.get_value("feed") is None
    assert await harness.get_value("cron") is None
    if schedules:
        assert await harness.get_ttl_s("every") > 3000


async def test_memory():
    async with redis_harnesses.memory_harness() as harness:
        await check_deployment(harness)


@pytest.mark.realtime
async def test_redis(server):
    async with redis_harnesses.standalone_harness(server) as harness:
        await check_deployment(harness)


async def test_redlock(servers):
    async with redis_harnesses.quorum_harness(servers[:3]) as harness:
        await check_deployment(harness)


@pytest.mark.deep
async def test_sentinel():
    async with start_sentinels() as sentinels, redis_harnesses.sentinel_harness(sentinels) as each:
        await check_deployment(each)


@pytest.mark.deep
@REQUIRES_CLUSTER_SUPPORT
async def test_cluster(optional_cluster):
    async with redis_harnesses.cluster_harness(optional_cluster) as harness:
        await check_deployment(harness)


async def test_postgres(pg):
    await check_deployment(pg)


@pytest.fixture
def etcd():
    with EtcdServer() as server:
        yield server


@pytest.fixture
def zookeeper():
    with ZooKeeperServer() as server:
        yield server


@pytest.mark.deep
async def test_etcd(etcd):
    async with EtcdHarness(etcd) as harness:
        await check_deployment(harness)


@pytest.mark.deep
async def test_zookeeper_which_has_only_continuous_jobs(zookeeper):
    async with ZooKeeperHarness(zookeeper) as harness:
        await check_deployment(harness, schedules={})
