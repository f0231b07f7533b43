"""Tests for `LockClient.job_group()`."""

import asyncio
import contextlib
import gc
import inspect
import itertools
import threading
import time
from annotationlib import Format, get_annotations
from datetime import timedelta
from unittest import mock

import anyio
import pytest

from aiodlock import (
    JobGroup,
    LockClient,
    PermissionDeniedError,
    UnsupportedFeatureError,
    WrongLockTypeError,
    run_in_thread,
)
from tests.support.cancellation import cancel_at_every_step
from tests.support.leaks import capture_loop_errors
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.recorder import RecordingObserver
from tests.support.redis.keys import leftover_keys
from tests.support.redis.traffic import logged_warnings
from tests.support.timing import assert_yields

EVERY = {"every": 600}
# The latest tick is always due, and the next one is practically never reached.
CRON = {"cron": "0 0 1 1 *", "misfire_grace": timedelta(days=366)}
scheduled = pytest.mark.parametrize("schedule", [EVERY, CRON], ids=["every", "cron"])
any_kind = pytest.mark.parametrize(
    "schedule", [EVERY, CRON, {}], ids=["every", "cron", "continuous"]
)
KEY = "aiodlock:{n}"


class Work:
    """A job's function that takes `seconds`, and `cleanup_s` more if it is cancelled."""

    def __init__(self, seconds=0, cleanup_s=0):
        self.seconds = seconds
        self.cleanup_s = cleanup_s
        self.events = []

    async def __call__(self):
        self.events.append("started")
        try:
            await asyncio.sleep(self.seconds)
        except asyncio.CancelledError:
            await asyncio.sleep(self.cleanup_s)
            self.events.append("cancelled")
            raise
        self.events.append("finished")


@contextlib.contextmanager
def takes(seconds):
    started_at = time.monotonic()
    yield
    assert time.monotonic() - started_at == pytest.approx(seconds, abs=0.05)


async def is_free(locks, name="n"):
    info = await locks.lock(name).inspect()
    return not info.holders and not info.waiters


# The end of the block.


@scheduled
async def test_run_that_finishes_at_shutdown_is_not_repeated(make_client, caplog, schedule):
    work = Work(4)
    async with make_client().job_group() as successor:
        with takes(4):
            async with make_client().job_group() as jobs:
                await jobs.start("n", work, **schedule)
                await successor.start("n", work, **schedule)
                await asyncio.sleep(1)
        await asyncio.sleep(60)
    assert work.events == ["started", "finished"]
    assert logged_warnings(caplog) == []


@scheduled
async def test_run_that_outlasts_the_timeout_is_cancelled_and_repeated(make_client, schedule):
    work = Work(60)
    repeat = Work()
    async with make_client().job_group() as successor:
        with takes(1 + 5):
            async with make_client().job_group() as jobs:
                await jobs.start("n", work, **schedule)
                await successor.start("n", repeat, **schedule)
                await asyncio.sleep(1)
        await asyncio.sleep(0.1)
        assert work.events == ["started", "cancelled"]
        assert repeat.events == ["started", "finished"]


@pytest.mark.parametrize(("timeout", "expected_s"), [(0, 0), (timedelta(seconds=3), 3)])
async def test_runs_share_the_timeout_and_no_new_run_starts(locks, timeout, expected_s):
    frequent = Work()
    overdue = Work(1)
    with takes(0.5 + expected_s):
        async with locks.job_group(shutdown_timeout=timeout) as jobs:
            await jobs.start("frequent", frequent, every=1)
            await jobs.start("overdue", overdue, every=0.1)
            for name in "abc":
                await jobs.start(name, Work(60), **EVERY)
            await asyncio.sleep(0.5)
    assert frequent.events.count("started") == 1
    assert overdue.events.count("started") == 1
    assert [await is_free(locks, name) for name in "abc"] == [True] * 3


async def test_only_a_run_that_outlasts_the_timeout_is_reported(locks, caplog):
    async def clean_up_slowly():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(6)

    async with locks.job_group() as jobs:
        await jobs.start("short", Work(1), **EVERY)
        await jobs.start("long", Work(60), **EVERY)
        await jobs.start("continuous", clean_up_slowly)
        await asyncio.sleep(0.5)
    (warning,) = logged_warnings(caplog)
    assert warning.startswith("Job 'long' is cancelled")
    assert "shutdown_timeout of 5 s" in warning


@scheduled
async def test_run_that_is_still_being_recorded_at_the_timeout_is_not_reported(
    make_client, proxy, caplog, schedule
):
    work = Work(2)
    async with make_client(proxy.url).job_group(shutdown_timeout=1.2) as jobs:
        await jobs.start("n", work, **schedule)
        await asyncio.sleep(1)
        proxy.delay_replies(0.4)
    assert work.events == ["started", "finished"]
    assert logged_warnings(caplog) == []


async def test_overdue_cron_tick_does_not_start_at_shutdown(locks):
    work = Work(3)
    async with locks.job_group() as jobs:
        await jobs.start("n", work, cron="* * * * * *")
        await asyncio.sleep(2)
    assert work.events == ["started", "finished"]


async def test_job_that_has_its_lock_but_has_not_begun_a_run_starts_none(make_client, proxy):
    """A cron job reads its records between acquiring the lock and calling the function."""
    work = Work()
    locks = make_client(proxy.url)
    proxy.delay_replies(0.1)
    async with locks.job_group() as jobs:
        await jobs.start("n", work, **CRON)
    assert work.events == []
    assert await is_free(locks)


@scheduled
async def test_idle_job_does_not_delay_the_exit(locks, schedule):
    work = Work()
    with takes(1):
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **schedule)
            await asyncio.sleep(1)
    assert work.events == ["started", "finished"]


@scheduled
async def test_run_that_fails_at_shutdown_is_logged_and_not_retried(locks, caplog, schedule):
    async def work():
        await asyncio.sleep(2)
        raise KeyError("bug")

    with takes(2):
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **schedule)
            await asyncio.sleep(1)
    assert logged_warnings(caplog) == ["Job 'n' failed: 'bug'"]


async def test_continuous_job_is_cancelled_at_once_and_its_cleanup_is_awaited(locks):
    feed = Work(60, cleanup_s=7)
    with takes(1 + 7):
        async with locks.job_group() as jobs:
            await jobs.start("n", feed)
            await asyncio.sleep(1)
    assert feed.events == ["started", "cancelled"]
    assert await is_free(locks)


async def test_continuous_job_that_returns_does_not_end_the_block_or_run_again(locks):
    work = Work()
    async with locks.job_group() as jobs:
        await jobs.start("n", work)
        await asyncio.sleep(60)
        assert await is_free(locks)
    assert work.events == ["started", "finished"]


@any_kind
async def test_exception_cancels_the_jobs_at_once_and_is_not_wrapped(locks, schedule):
    work = Work(3, cleanup_s=0.5)
    error = KeyError()
    with takes(1.5), pytest.raises(KeyError) as caught:
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **schedule)
            await asyncio.sleep(1)
            raise error
    assert caught.value is error
    assert work.events == ["started", "cancelled"]
    assert await is_free(locks)


@pytest.mark.parametrize("block_s", [0, 60], ids=["in the exit", "in the block"])
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_cancellation_skips_the_wait_but_not_the_cleanup(locks, library, block_s):
    work = Work(3, cleanup_s=0.5)
    with (
        takes(1.5),
        pytest.raises(TimeoutError),
        anyio.fail_after(1 if library == "anyio" else None),
    ):
        async with asyncio.timeout(1 if library == "asyncio" else None), locks.job_group() as jobs:
            await jobs.start("n", work, **EVERY)
            await asyncio.sleep(block_s)
    assert work.events == ["started", "cancelled"]
    assert await is_free(locks)


async def test_cancellation_during_the_cleanup_propagates_after_it(locks):
    work = Work(60, cleanup_s=2)
    with takes(2.5), pytest.raises(TimeoutError):
        async with asyncio.timeout(1), locks.job_group(shutdown_timeout=0.5) as jobs:
            await jobs.start("n", work, **EVERY)
    assert work.events == ["started", "cancelled"]


async def test_cancelling_every_task_does_not_interrupt_the_cleanup(locks):
    """`asyncio.run()` and many shutdown handlers do this."""
    work = Work(60, cleanup_s=1)

    async def serve():
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **EVERY)
            await asyncio.Event().wait()

    service = asyncio.create_task(serve())
    await asyncio.sleep(1)
    for task in asyncio.all_tasks():
        if task is service or task.get_name().endswith(" 'n'"):
            task.cancel()
    await asyncio.wait([service])
    assert service.cancelled()
    assert work.events == ["started", "cancelled"]
    assert await is_free(locks)


@any_kind
async def test_cancellation_at_any_step_leaves_no_task_or_lock(locks, redis, schedule):
    async def scenario():
        async with locks.job_group(shutdown_timeout=0.1) as jobs:
            await jobs.start("n", Work(60), **schedule)
            await jobs.start("other", Work(60), **schedule)
            await asyncio.sleep(0.1)

    async def check_nothing_is_left():
        await asyncio.sleep(0.1)
        keys = await leftover_keys(redis, ignore_tombstones=True)
        assert [key for key in keys if "@tick" not in key] == []

    await cancel_at_every_step(scenario, check_nothing_is_left)


async def test_abandoned_block_cancels_its_jobs(locks):
    work = Work(60)

    async def serve():
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **EVERY)
            await asyncio.Event().wait()

    with capture_loop_errors():  # asyncio reports the destroyed task.
        task = asyncio.create_task(serve())
        await asyncio.sleep(1)
        del task
        gc.collect()
    await asyncio.sleep(1)
    assert work.events == ["started", "cancelled"]
    assert await is_free(locks)


@pytest.mark.realtime
@pytest.mark.parametrize(("timeout", "is_recorded"), [(HANG_TIMEOUT_S, True), (0, False)])
async def test_exit_keeps_the_lock_until_a_thread_has_ended(locks, timeout, is_recorded):
    has_started = threading.Event()
    may_end = threading.Event()
    was_held_at_the_end = []

    def block(lease):
        has_started.set()
        may_end.wait(HANG_TIMEOUT_S)
        was_held_at_the_end.append(lease.is_held)

    async def work(lease):
        await run_in_thread(block, lease)

    async with locks.job_group(shutdown_timeout=timeout) as jobs:
        await jobs.start("n", work, **EVERY)
        await wait_until(has_started.is_set)
        asyncio.get_running_loop().call_later(0.05, may_end.set)
    assert was_held_at_the_end == [True]
    assert await is_free(locks) is not is_recorded  # A recorded run leaves a cooldown.


# Errors from the server.


@any_kind
async def test_start_raises_the_error_of_the_first_request(locks, redis, caplog, schedule):
    work = Work()
    await redis.hset(KEY, "other", "data")
    async with locks.job_group() as jobs:
        with takes(0), pytest.raises(WrongLockTypeError):
            await jobs.start("n", work, **schedule)
        await redis.delete(KEY)
        await asyncio.sleep(10)
        assert work.events == []
        await jobs.start("n", work, **schedule)
        await asyncio.sleep(1)
    assert work.events == ["started", "finished"]
    assert logged_warnings(caplog) == []


@pytest.mark.realtime
@any_kind
async def test_wrong_password_fails_the_start(make_client, server, schedule):
    url = server.url.replace("//", "//nobody:wrong@")
    with pytest.raises(PermissionDeniedError):
        async with make_client(url, request_timeout=HANG_TIMEOUT_S).job_group() as jobs:
            await jobs.start("n", Work(), **schedule)


async def test_start_does_not_wait_for_a_busy_lock(locks, make_client):
    async with make_client().lock("n"), locks.job_group() as jobs:
        with takes(0):
            await jobs.start("n", Work())


@pytest.mark.parametrize(
    "schedule", [{"every": 5}, {"cron": "*/5 * * * * *"}, {}], ids=["every", "cron", "continuous"]
)
async def test_later_error_is_logged_and_retried_with_backoff(make_client, redis, caplog, schedule):
    work = Work(0 if schedule else 600)
    observer = RecordingObserver()
    attempts = []
    observer.not_acquired = lambda _: attempts.append(time.monotonic())
    async with make_client(observer=observer).job_group() as jobs:
        await jobs.start("n", work, **schedule)
        await asyncio.sleep(0.5)
        await redis.pipeline().delete(KEY).hset(KEY, "other", "data").execute()
        await asyncio.sleep(50)
        gaps = [later - earlier for earlier, later in itertools.pairwise(attempts)]
        assert gaps[0] <= 0.6 < 2.5 <= gaps[-1] <= 5.1
        work.events.clear()
        await redis.delete(KEY)
        await asyncio.sleep(15)
        assert "started" in work.events
    (retry,) = [each for each in caplog.records if "will try again" in each.getMessage()]
    assert (retry.levelname, retry.lock_name) == ("ERROR", "n")


async def test_cron_job_survives_other_data_in_its_record(locks, redis, caplog):
    work = Work()
    await redis.hset("aiodlock:{n@tick1}", "other", "data")
    async with locks.job_group() as jobs:
        await jobs.start("n", work, **CRON)
        await asyncio.sleep(10)
        assert work.events == []
        await redis.delete("aiodlock:{n@tick1}")
        await asyncio.sleep(10)
    assert work.events == ["started", "finished"]
    assert "Job 'n' will try again" in caplog.text


@pytest.mark.parametrize("outage", ["silent", "refused"])
async def test_outage_delays_the_group_once_and_the_jobs_begin_afterward(locks, server, outage):
    works = [Work(), Work(), Work()]
    (server.pause if outage == "silent" else server.kill)()
    async with locks.job_group() as jobs:
        with takes(2):
            for name, work, schedule in zip("abc", works, [EVERY, CRON, {}], strict=True):
                await jobs.start(name, work, **schedule)
        await asyncio.sleep(60)
        (server.resume if outage == "silent" else server.restart)()
        await asyncio.sleep(15)
    assert [work.events for work in works] == [["started", "finished"]] * 3


async def test_overlapping_starts_share_the_delay_of_an_outage(locks, server):
    server.kill()
    async with locks.job_group() as jobs:
        with takes(2):
            first = asyncio.create_task(jobs.start("a", Work()))
            await asyncio.sleep(1.5)
            await jobs.start("b", Work())
            await first


async def test_errors_are_logged_after_a_start_in_an_outage_and_raised_by_later_starts(
    make_client, proxy, redis, caplog
):
    for name in "ab":
        await redis.hset(f"aiodlock:{{{name}}}", "other", "data")
    proxy.black_hole()
    async with make_client(proxy.url).job_group() as jobs:
        await jobs.start("a", Work())
        proxy.heal()
        await asyncio.sleep(10)
        assert "Job 'a' will try again" in caplog.text
        with pytest.raises(WrongLockTypeError):
            await jobs.start("b", Work())


@scheduled
async def test_outage_at_shutdown_lets_the_run_finish_within_a_bounded_time(
    make_client, proxy, schedule
):
    work = Work(2)
    async with make_client(proxy.url).job_group() as jobs:
        await jobs.start("n", work, **schedule)
        await asyncio.sleep(1)
        proxy.black_hole()
        left_at = time.monotonic()
    assert work.events == ["started", "finished"]
    assert time.monotonic() - left_at <= 5 + 2 + 2  # The timeout, the record, and the release.


# Mistakes.


@any_kind
@pytest.mark.parametrize("run_s", [0.1, 60], ids=["idle", "running"])
async def test_closing_the_client_first_stops_the_jobs_but_not_the_block(
    locks, make_client, caplog, schedule, run_s
):
    work = Work(run_s if schedule else 60)
    with pytest.raises(RuntimeError, match="closed before its job group"):
        async with locks.job_group() as jobs:
            await jobs.start("n", work, **schedule)
            await asyncio.sleep(1)
            await locks.aclose()
            await asyncio.sleep(120)
            with pytest.raises(RuntimeError, match="is closed"):
                await jobs.start("other", work, **schedule)
    assert len(work.events) == 2
    (error,) = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert error.startswith("Job 'n' stopped: ")
    if work.events[-1] == "cancelled":
        assert await is_free(make_client())


async def test_closed_client_does_not_replace_the_exception_of_the_block(locks):
    with pytest.raises(KeyError):
        async with locks.job_group() as jobs:
            await jobs.start("n", Work(), **EVERY)
            await locks.aclose()
            raise KeyError


async def test_client_can_be_closed_first_once_every_job_has_returned(locks, caplog):
    async with locks.job_group() as jobs:
        await jobs.start("n", Work())
        await asyncio.sleep(1)
        await locks.aclose()
    assert logged_warnings(caplog) == []


async def test_second_job_with_one_name_is_refused_and_the_first_keeps_running(locks):
    first = Work()
    second = Work()
    async with locks.job_group() as jobs:
        await jobs.start("n", first, every=1)
        with assert_yields(), pytest.raises(ValueError, match=r"JobGroup\.start\(\) .* 'n'"):
            await jobs.start("n", second, every=1)
        await asyncio.sleep(2.5)
    assert (first.events.count("started"), second.events) == (3, [])


async def test_cancelled_start_leaves_no_job(make_client, proxy):
    work = Work()
    proxy.black_hole()
    async with make_client(proxy.url).job_group() as jobs:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(jobs.start("n", work), 1)
        proxy.heal()
        await asyncio.sleep(10)
        assert work.events == []
        await jobs.start("n", work)
        await asyncio.sleep(1)
    assert work.events == ["started", "finished"]


async def test_start_that_outlasts_the_block_raises(locks, server):
    server.kill()
    async with locks.job_group() as jobs:
        starting = asyncio.create_task(jobs.start("n", Work()))
        await asyncio.sleep(1)
    with pytest.raises(RuntimeError, match="stopped while it was starting"):
        await starting


async def test_jobs_start_only_inside_the_block(locks):
    jobs = locks.job_group()
    refusals = []

    async def start_another():
        with pytest.raises(RuntimeError, match="outside its group's block") as caught:
            await jobs.start("other", Work())
        refusals.append(caught.value)

    async def work():
        await asyncio.sleep(1)
        await start_another()

    await start_another()
    async with jobs:
        await jobs.start("n", work, **EVERY)
    await start_another()
    assert len(refusals) == 3


async def test_group_can_be_entered_again_but_not_twice_at_once(locks):
    work = Work(60)
    jobs = locks.job_group()
    for _ in range(2):
        async with jobs:
            await jobs.start("n", work)
            with pytest.raises(RuntimeError, match="already in use"):
                await jobs.__aenter__()
    assert work.events == ["started", "cancelled"] * 2


@pytest.mark.parametrize(
    "arguments",
    [
        {"name": ""},
        {"work": time.sleep},
        {"work": mock.create_autospec(asyncio.wait_for)},
        {"every": 0},
        {"every": 1, "cron": "* * * * *"},
        {"cron": "often"},
        {"timezone": "UTC"},
        {"cron": "* * * * *", "timezone": 3},
        {"cron": "* * * * *", "misfire_grace": 0},
        {"retry": None},
        {"ttl": -1},
        {"ttl": 10, "max_hold": 5},
    ],
    ids="+".join,
)
async def test_start_rejects_what_run_job_rejects_under_its_own_name(locks, arguments):
    arguments = {"name": "n", "work": Work(), **arguments}
    with pytest.raises((TypeError, ValueError)) as expected:
        locks.run_job(**arguments)
    async with locks.job_group() as jobs:
        with pytest.raises(expected.type) as caught:
            await jobs.start(**arguments)
    assert str(caught.value) == str(expected.value).replace("run_job(", "JobGroup.start(")


async def test_unknown_or_unsupported_option_names_start():
    async with LockClient.from_url("zookeeper://unused").job_group() as jobs:
        with pytest.raises(TypeError, match=r"^JobGroup\.start\(\) .* 'interval'"):
            await jobs.start("n", Work(), interval=1)
        with pytest.raises(UnsupportedFeatureError, match=r"^JobGroup\.start\(every=\.\.\.\)"):
            await jobs.start("n", Work(), **EVERY)
        with pytest.raises(UnsupportedFeatureError, match=r"^JobGroup\.start\(cron=\.\.\.\)"):
            await jobs.start("n", Work(), **CRON)


@pytest.mark.parametrize("timeout", [-1, None, "5", True, float("nan")])
async def test_invalid_shutdown_timeout_is_rejected(locks, timeout):
    with pytest.raises((TypeError, ValueError), match="shutdown_timeout"):
        locks.job_group(shutdown_timeout=timeout)


def test_start_declares_the_options_of_run_job():
    (options,) = get_annotations(JobGroup.start)["options"].__args__
    parameters = inspect.signature(LockClient.run_job).parameters.values()
    expected = {each.name: each.annotation for each in parameters if each.kind is each.KEYWORD_ONLY}
    assert get_annotations(options, format=Format.STRING) == expected


async def test_group_of_a_mocked_client_can_start_jobs():
    locks = mock.create_autospec(LockClient, instance=True)
    async with locks.job_group(shutdown_timeout=1) as jobs:
        await jobs.start("n", Work(), every=60)
    jobs.start.assert_awaited_once()
