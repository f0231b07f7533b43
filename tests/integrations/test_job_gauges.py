"""The gauges of scheduled jobs: their values, and when their series begin and end."""

import asyncio
import inspect
import logging
import time
from datetime import timedelta, tzinfo
from unittest import mock

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.metrics.view import View

from aiodlock import Observer, WrongLockTypeError
from aiodlock._core.events import EventDispatcher
from aiodlock._recipes.jobs.health import JobHealth
from aiodlock.otel import OtelObserver
from tests.support.processes.base import extract_code_blocks


class Gauges:
    def __init__(self, views=()):
        self._reader = InMemoryMetricReader()
        self.observer = OtelObserver(meter_provider=MeterProvider([self._reader], views=views))

    def read_due_in(self):
        """Map each job's name and `has_succeeded` to the whole seconds until it is due."""
        due_in = {}
        for point in self._read("aiodlock.job.due_time"):
            name, _, has_succeeded = point.attributes.values()
            due_in[name, has_succeeded] = round(point.value - time.time())
        return due_in

    def read_schedules(self):
        points = self._read("aiodlock.job.due_time")
        return [point.attributes["aiodlock.job.schedule"] for point in points]

    def read_allowances(self):
        return [round(point.value) for point in self._read("aiodlock.job.allowance")]

    def _read(self, name):
        data = self._reader.get_metrics_data()
        metrics = data.resource_metrics[0].scope_metrics[0].metrics if data else []
        return [point for each in metrics if each.name == name for point in each.data.data_points]


@pytest.fixture
def gauges():
    return Gauges()


async def take_10_s():
    await asyncio.sleep(10)


async def stop(task):
    task.cancel()
    await asyncio.wait([task])


async def test_gauges_follow_a_scheduled_job_until_it_is_stopped(make_client, gauges):
    async with make_client(observer=gauges.observer).job_group() as jobs:
        await jobs.start("n", take_10_s, every=600)
        await jobs.start("continuous", take_10_s)
        await asyncio.sleep(5)
        assert gauges.read_due_in() == {("n", "false"): -5}
        assert gauges.read_allowances() == [600]
        assert Gauges().read_due_in() == {}
        await asyncio.sleep(10)
        assert gauges.read_due_in() == {("n", "true"): 585}
        assert gauges.read_allowances() == [0]
    assert gauges.read_due_in() == {}
    assert gauges.read_allowances() == []


async def test_run_gets_its_full_allowance_only_after_2_minutes(make_client, gauges):
    async with make_client(observer=gauges.observer).job_group(shutdown_timeout=0) as jobs:
        await jobs.start("n", asyncio.Event().wait, every=600)
        await asyncio.sleep(115)
        assert gauges.read_allowances() == [600]
        await asyncio.sleep(10)
        assert gauges.read_allowances() == [1200]


class CustomZone(tzinfo):
    def utcoffset(self, _):
        return timedelta(hours=2)

    def dst(self, _):
        return timedelta(0)


@pytest.mark.parametrize(
    ("options", "schedule"),
    [
        ({"every": 0.5}, "every 0.5 s"),
        ({"every": timedelta(days=30)}, "every 2592000 s"),
        ({"cron": " 0  3 * * *\n"}, "0 3 * * * +0000"),
        ({"cron": "0 3 * * *", "timezone": "Asia/Shanghai"}, "0 3 * * * Asia/Shanghai"),
        ({"cron": "0 3 * * *", "timezone": CustomZone()}, "0 3 * * * +0200"),
    ],
)
async def test_schedule_is_named_alike_in_every_process(make_client, gauges, options, schedule):
    async with make_client(observer=gauges.observer).job_group() as jobs:
        await jobs.start("n", take_10_s, **options)
        await asyncio.sleep(1)
        assert gauges.read_schedules() == [schedule]


async def test_stopping_one_of_two_jobs_with_one_name_keeps_the_series(make_client, gauges):
    locks = make_client(observer=gauges.observer)
    old, new = [
        asyncio.create_task(locks.run_job("n", take_10_s, cron="0 0 1 1 *")) for _ in range(2)
    ]
    await asyncio.sleep(1)
    await stop(old)
    assert list(gauges.read_due_in()) == [("n", "false")]
    await stop(new)
    assert gauges.read_due_in() == {}


async def test_job_that_an_error_has_ended_stays_due_until_it_is_replaced(
    make_client, redis, gauges
):
    locks = make_client(observer=gauges.observer)
    await redis.lpush("aiodlock:{n}", "other data")
    with pytest.raises(WrongLockTypeError):
        await locks.run_job("n", take_10_s, every=600)
    await asyncio.sleep(100)
    assert gauges.read_due_in() == {("n", "false"): -100}
    await redis.delete("aiodlock:{n}")
    job = asyncio.create_task(locks.run_job("n", take_10_s, every=600))
    await asyncio.sleep(15)
    await stop(job)
    assert gauges.read_due_in() == {}


async def test_standby_stops_vouching_for_a_time_that_may_be_stale(make_client, gauges):
    """A cooldown of 50 s could also precede a retry, so it proves no success."""
    async with make_client(observer=gauges.observer).job_group() as jobs:
        await jobs.start("n", take_10_s, every=50)
        async with make_client().job_group() as first, make_client().job_group() as second:
            await first.start("n", take_10_s, every=50)
            await second.start("n", take_10_s, every=50)
            await asyncio.sleep(70)
            assert gauges.read_due_in() == {("n", "true"): -20}
            await asyncio.sleep(50)
            assert gauges.read_due_in() == {("n", "false"): -70}


async def test_shorter_interval_brings_the_due_time_forward(make_client, gauges):
    async with make_client().job_group() as jobs:
        await jobs.start("n", take_10_s, every=86400)
        await asyncio.sleep(15)
    async with make_client(observer=gauges.observer).job_group() as jobs:
        await jobs.start("n", take_10_s, every=600)
        await asyncio.sleep(0.1)
        assert gauges.read_due_in() == {("n", "true"): 600}


async def test_other_observers_and_the_debug_log_see_only_lock_events(make_client, caplog):
    caplog.set_level(logging.DEBUG, "aiodlock")
    observer = mock.Mock(spec=Observer)
    async with make_client(observer=observer).job_group() as jobs:
        await jobs.start("n", take_10_s, every=600, ttl=60)
        await asyncio.sleep(15)
    events = ["waiting", "acquired", "released", "waiting", "not_acquired"]
    assert [name for name, _, _ in observer.mock_calls] == events
    assert [message for message in caplog.messages if "'n'" in message] == [
        f"{event.replace('_', ' ')}: 'n'" for event in events
    ]


async def test_error_in_the_observer_is_logged_once_and_does_not_stop_the_job(
    make_client, gauges, caplog
):
    work = mock.AsyncMock()
    broken = OtelObserver()
    broken._on_job_status = mock.Mock(side_effect=KeyError)
    async with make_client(observer=[broken, gauges.observer]).job_group() as jobs:
        await jobs.start("n", work, every=60)
        await asyncio.sleep(90)
        assert gauges.read_due_in() == {("n", "true"): 30}
    assert work.await_count == 2
    (record,) = caplog.records
    assert record.exc_info[0] is KeyError
    assert record.lock_name == "n"


@pytest.mark.skipif(
    "aggregation_cardinality_limit" not in inspect.signature(View).parameters,
    reason="this version of the SDK does not limit the number of series",
)
@pytest.mark.parametrize(("block", "expected_count"), [(0, 2100), (1, 0)], ids=["raise", "drop"])
async def test_documented_views_serve_thousands_of_jobs(block, expected_count, caplog):
    source = extract_code_blocks("operations/observability.md", "### More than 1,000 jobs")[block]
    example = {"View": View}
    exec(source.partition("meter_provider =")[0], example)
    gauges = Gauges(example["views"])
    dispatcher = EventDispatcher([gauges.observer])
    jobs = [JobHealth(f"job{number}", dispatcher) for number in range(2100)]
    for job in jobs:
        job.on_started("every 60 s", time.time())
    assert len(gauges.read_due_in()) == expected_count
    assert caplog.messages == []
    for job in jobs:
        job.on_stopped()
