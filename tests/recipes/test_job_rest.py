"""An idle `every` job stops polling on a backend that allows it. Here, Redis pretends to."""

import asyncio
import contextlib
import itertools
import time

import pytest

from aiodlock import PermissionDeniedError
from aiodlock._core.acquiring.acquire import AcquireLoop
from aiodlock._core.inspection import LockInspector
from aiodlock._core.interface.backend import SupportsQueue
from tests.support.redis.traffic import logged_warnings


class Service:
    """Instances of one job. Records their polls, and the time and the instance of each run."""

    def __init__(self, make_client, stack):
        self._make_client = make_client
        self._stack = stack
        self._started_at = time.monotonic()
        self.runs = []
        self.runners = []
        self.polls = []

    def now(self):
        return time.monotonic() - self._started_at

    async def start(self, *url, instances=1, **options):
        for instance in range(instances):

            async def work(instance=instance):
                self.runs.append(self.now())
                self.runners.append(instance)

            group = self._make_client(*url).job_group()
            jobs = await self._stack.enter_async_context(group)
            await jobs.start("n", work, **options)

    def count_polls(self, start, end):
        return sum(start < at < end for at in self.polls)


@pytest.fixture
async def service(make_client, monkeypatch):
    send_request = AcquireLoop._send_request

    def record_poll(acquire_loop):
        service.polls.append(service.now())
        return send_request(acquire_loop)

    monkeypatch.setattr(AcquireLoop, "_send_request", record_poll)
    monkeypatch.setattr(SupportsQueue, "lets_jobs_rest", True)
    async with contextlib.AsyncExitStack() as stack:
        service = Service(make_client, stack)
        yield service


@pytest.mark.parametrize("every", [10, 60, 3600])
async def test_instances_rest_between_punctual_runs_and_take_turns(service, every):
    await service.start(instances=3, every=every)
    await asyncio.sleep(6.5 * every)
    gaps = [later - earlier for earlier, later in itertools.pairwise(service.runs)]
    assert gaps == pytest.approx([every] * 6, abs=0.05)
    assert [service.count_polls(at + 1, at + every - 6) for at in service.runs] == [0] * 7
    assert set(service.runners[-3:]) == {0, 1, 2}


async def test_frequent_job_keeps_polling(service):
    await service.start(every=9)
    await asyncio.sleep(9)
    assert service.count_polls(1, 5) >= 4


async def test_job_keeps_polling_on_other_backends(service, monkeypatch):
    monkeypatch.setattr(SupportsQueue, "lets_jobs_rest", False)
    await service.start(every=600)
    await asyncio.sleep(20)
    assert service.count_polls(10, 20) >= 10


async def test_ordinary_waiter_keeps_polling_through_a_cooldown(service, locks):
    async with locks.lock("n", min_hold=600):
        pass
    assert await locks.lock("n").try_acquire(wait_timeout=20) is None
    assert service.count_polls(10, 20) >= 4


async def test_standby_does_not_rest_while_the_lock_is_held(service, locks):
    async with locks.lock("n", ttl=600):
        await service.start(every=600)
        await asyncio.sleep(20)
    assert service.count_polls(10, 20) >= 10


async def test_break_starts_one_run_within_30_s_and_the_others_follow_the_new_schedule(
    service, locks
):
    await service.start(instances=3, every=3600)
    await asyncio.sleep(61)
    assert await locks.lock("n").break_lock()
    await asyncio.sleep(3700)
    assert service.runs == pytest.approx([0, 90, 3690], abs=0.2)
    assert service.count_polls(121, 3680) == 0


async def test_break_is_noticed_even_if_the_cooldown_cannot_be_read(service, locks, monkeypatch):
    async def deny(_):
        raise PermissionDeniedError("no reads")

    await service.start(every=3600)
    await asyncio.sleep(1)
    assert await locks.lock("n").break_lock()
    monkeypatch.setattr(LockInspector, "fetch_snapshot", deny)
    await asyncio.sleep(40)
    assert service.runs == pytest.approx([0, 30], abs=0.2)


async def test_cooldown_that_is_replaced_between_two_checks_ends_the_rest(service, locks):
    await service.start(every=3600)
    await asyncio.sleep(1)
    assert await locks.lock("n").break_lock()
    async with locks.lock("n", min_hold=100, wait_timeout=20):
        pass
    acquired_at = service.now()
    await asyncio.sleep(200)
    assert service.runs == pytest.approx([0, acquired_at + 100], abs=0.2)


async def test_shorter_interval_ends_the_rest(service, locks):
    async with locks.lock("n", min_hold=86400):
        pass
    await service.start(every=100)
    await asyncio.sleep(110)
    assert service.runs == pytest.approx([100], abs=0.2)


async def test_resting_job_reports_an_outage_and_rests_again_after_it(service, proxy, caplog):
    await service.start(proxy.url, every=600)
    await asyncio.sleep(10)
    proxy.black_hole()
    await asyncio.sleep(100)
    assert sum("has been unavailable" in each for each in logged_warnings(caplog)) == 2
    proxy.heal(deliver=False)
    await asyncio.sleep(500)
    assert service.count_polls(120, 590) == 0
    assert service.runs == pytest.approx([0, 600], abs=0.2)


async def test_run_that_becomes_due_in_an_outage_starts_when_it_ends(service, proxy):
    await service.start(proxy.url, every=100)
    await asyncio.sleep(50)
    proxy.black_hole()
    await asyncio.sleep(60)
    proxy.heal(deliver=False)
    await asyncio.sleep(10)
    assert service.runs == pytest.approx([0, 111], abs=3)
