"""What a job logs when it has stopped, or may stop or repeat a run without anyone noticing."""

import asyncio
import contextlib
import time

import pytest

from tests.support.redis.traffic import logged_warnings

SCHEDULES = {"every": {"every": 30}, "cron": {"cron": "*/30 * * * * *"}, "continuous": {}}


async def do_nothing():
    pass


async def hang():
    await asyncio.Event().wait()


def find_warnings(caplog, text):
    return [message for message in logged_warnings(caplog) if text in message]


@pytest.mark.parametrize("fault", ["refused", "silent"])
@pytest.mark.parametrize("kind", SCHEDULES)
async def test_client_logs_an_outage_once_a_minute_for_all_its_jobs(
    make_client, server, proxy, caplog, kind, fault
):
    async with make_client(proxy.url).job_group() as jobs:
        for name in "abcde":
            await jobs.start(name, hang if kind == "continuous" else do_nothing, **SCHEDULES[kind])
        await asyncio.sleep(5)
        if fault == "refused":
            server.kill()
        else:
            proxy.black_hole()
        await asyncio.sleep(120)
        caplog.clear()
        await asyncio.sleep(190)
        during = logged_warnings(caplog)
        if fault == "refused":
            server.restart()
        proxy.heal(deliver=False)
        await asyncio.sleep(10)
        caplog.clear()
        await asyncio.sleep(65)
    assert len(during) in (3, 4)
    assert all("has been unavailable for" in message for message in during)
    assert find_warnings(caplog, "unavailable") == []


async def test_overdue_warning_names_the_jobs_time_limit_and_ends_with_the_run(locks, caplog):
    durations = iter([90])

    async def work():
        await asyncio.sleep(next(durations, 0))

    async with locks.job_group() as jobs:
        await jobs.start("n", work, every=10, max_hold=900)
        await asyncio.sleep(200)
    first, second = logged_warnings(caplog)
    assert first.startswith("Job 'n' is still running after 20.0 s")
    assert second.startswith("Job 'n' is still running after 80.0 s")
    assert second.endswith("The run's time limit is max_hold=900 s.")


async def test_failure_keeps_the_format_string_that_error_trackers_group_by(locks, caplog):
    async def fail():
        raise KeyError

    async with locks.job_group() as jobs:
        await jobs.start("n", fail, every=60)
        await asyncio.sleep(0.1)
    assert [record.msg for record in caplog.records] == ["Job %r failed: %s"]


@pytest.mark.parametrize("cancel_after", [0.5, 30], ids=["in the release", "later"])
async def test_interval_run_that_could_not_be_recorded_is_logged_once(
    make_client, proxy, caplog, cancel_after
):
    async def disconnect():
        proxy.black_hole()

    job = asyncio.create_task(make_client(proxy.url).run_job("n", disconnect, every=3600, ttl=6))
    await asyncio.sleep(cancel_after)
    job.cancel()
    await asyncio.wait([job])
    assert len(find_warnings(caplog, "could not record that its run completed")) == 1


async def test_interval_run_that_ends_after_its_lease_is_logged_as_not_recorded(locks, caplog):
    async def block_the_loop():
        time.sleep(7)  # noqa: ASYNC251

    async with locks.job_group() as jobs:
        await jobs.start("n", block_the_loop, every=3600, ttl=6)
        await asyncio.sleep(30)
    assert len(find_warnings(caplog, "could not record that its run completed")) == 1


async def test_recorded_run_is_not_logged_when_its_job_is_cancelled_during_the_release(
    locks, caplog
):
    async def work():
        asyncio.get_running_loop().call_later(0.0001, job.cancel)

    job = asyncio.create_task(locks.run_job("n", work, every=3600))
    await asyncio.wait([job])
    assert logged_warnings(caplog) == []


@pytest.mark.parametrize("kind", SCHEDULES)
async def test_group_warns_if_its_block_does_not_wait(locks, caplog, kind):
    async with locks.job_group() as jobs:
        await jobs.start("a", do_nothing, **SCHEDULES[kind])
        await jobs.start("b", do_nothing, **SCHEDULES[kind])
    (warning,) = logged_warnings(caplog)
    assert "wait inside the block" in warning


async def test_group_does_not_warn_if_its_block_waits_or_raises_or_has_no_jobs(locks, caplog):
    async with locks.job_group() as jobs:
        await jobs.start("a", do_nothing, every=60)
        await asyncio.sleep(0)
    with contextlib.suppress(KeyError):
        async with locks.job_group() as jobs:
            await jobs.start("b", do_nothing, every=60)
            raise KeyError
    async with locks.job_group():
        pass
    assert logged_warnings(caplog) == []


async def start_with_gather(jobs):
    await asyncio.gather(*(jobs.start(name, do_nothing, every=60) for name in "abc"))


async def start_with_task_group(jobs):
    async with asyncio.TaskGroup() as group:
        for name in "abc":
            group.create_task(jobs.start(name, do_nothing, every=60))


@pytest.mark.parametrize("start", [start_with_gather, start_with_task_group])
@pytest.mark.parametrize("waits", [True, False])
async def test_group_also_warns_if_other_tasks_have_started_its_jobs(locks, caplog, start, waits):
    async with locks.job_group() as jobs:
        await start(jobs)
        if waits:
            await asyncio.sleep(0)
    assert len(find_warnings(caplog, "wait inside the block")) == (not waits)
