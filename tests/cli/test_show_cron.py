"""`aiodlock show` prints the last success of a cron job, on every backend that has cron jobs."""

import asyncio
import signal
import time
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest

from aiodlock import LockClient
from aiodlock._cli.options import get_backend
from aiodlock._recipes.jobs.cron.records import LastSuccess, TickRecords
from tests.cli.permissions import OPERATOR_PERMISSIONS
from tests.support.compat import REQUIRES_CLUSTER_SUPPORT
from tests.support.polling import HANG_TIMEOUT_S
from tests.support.processes.cli_run import CliRunProcess
from tests.support.redis.script_driver import CLIENT_1
from tests.support.servers.etcd import EtcdServer
from tests.support.servers.redis import create_acl_user, lock_slot, start_cluster

pytestmark = pytest.mark.realtime

FIELD = "last cron success"
EARLIER = 1_700_000_000
LATER = EARLIER + 3600
LATER_TEXT = "the run due at 2023-11-14T23:13:20+00:00"
# The run that was due on January 1 starts at once.
YEARLY = {"cron": "0 0 1 1 *", "misfire_grace": timedelta(days=366)}


async def run_job_once(locks, name, error=None):
    """Let a cron job make one attempt, and return when that run was due."""
    due_at = asyncio.get_running_loop().create_future()

    async def work(lease):
        due_at.set_result(lease.scheduled_at)
        if error is not None:
            raise error

    async with locks.job_group(shutdown_timeout=HANG_TIMEOUT_S) as jobs:
        await jobs.start(name, work, timezone="Asia/Shanghai", **YEARLY)
        return await asyncio.wait_for(due_at, HANG_TIMEOUT_S)


async def write_records(locks, name, *ticks):
    """Record successful runs. The first goes to `@tick1`, and the next to `@tick2`."""
    records = TickRecords(name, HANG_TIMEOUT_S)
    for tick in ticks:
        await records.write(get_backend(locks), CLIENT_1, tick, tick, ttl_s=600)


async def show(cli, name, *options):
    """Return the text of the last success, and its two JSON values."""
    text = await cli("show", name, *options)
    result = await cli("show", name, "--json", *options)
    assert (text.code, result.code) == (0, 0)
    error = result.json["cron_error"]
    assert ("cannot read" in text.err) is (error is not None)
    _, _, rest = text.out.partition(FIELD)
    line, _, _ = rest.partition("\n")
    return line.strip(), result.json["last_cron_success"], error


async def check_job_differs_from_mistyped_name(cli, locks, *options):
    due_at = await run_job_once(locks, "report")
    text = f"the run due at {due_at.astimezone(UTC).isoformat()}"
    assert await show(cli, "report", *options) == (text, due_at.timestamp(), None)
    assert await show(cli, "repotr", *options) == ("", None, None)


async def test_redis(cli, locks):
    await check_job_differs_from_mistyped_name(cli, locks)


@pytest.mark.parametrize(
    ("client_options", "option"),
    [({"plain_keys": True}, "--plain-keys"), ({"prefix": "shop:"}, "--prefix=shop:")],
)
async def test_other_keys(cli, make_client, client_options, option):
    locks = make_client(request_timeout=HANG_TIMEOUT_S, **client_options)
    await check_job_differs_from_mistyped_name(cli, locks, option)


@pytest.mark.deep
async def test_postgres(cli, pg):
    async with LockClient.from_url(pg.url, request_timeout=HANG_TIMEOUT_S) as locks:
        await check_job_differs_from_mistyped_name(cli, locks, f"--url={pg.url}")


@pytest.mark.deep
async def test_etcd(cli):
    async with (
        EtcdServer() as etcd,
        LockClient.from_url(etcd.url, request_timeout=HANG_TIMEOUT_S) as locks,
    ):
        await check_job_differs_from_mistyped_name(cli, locks, f"--url={etcd.url}")


@pytest.mark.deep
async def test_redlock_with_a_node_down(cli, nodes):
    urls = nodes.urls[:3]
    nodes.servers[2].kill()
    async with LockClient.redlock(urls, request_timeout=HANG_TIMEOUT_S) as locks:
        await check_job_differs_from_mistyped_name(cli, locks, *(f"--url={url}" for url in urls))


@pytest.mark.deep
async def test_job_of_the_run_command(cli, server):
    options = ("--cron", YEARLY["cron"], "--misfire-grace", "366d")
    command = ("sh", "-c", "trap '' TERM; echo $AIODLOCK_SCHEDULED_AT")
    async with CliRunProcess(server.url, *options, "report", "--", *command) as running:
        due_at = datetime.fromisoformat((await running.read_line()).strip())
        running.process.send_signal(signal.SIGTERM)
        await running.communicate()
    text = f"the run due at {due_at.isoformat()}"
    assert await show(cli, "report") == (text, due_at.timestamp(), None)


@pytest.mark.parametrize("ticks", [(EARLIER, LATER), (EARLIER, EARLIER + 1, LATER)])
async def test_newer_record_is_shown_without_a_verdict(cli, locks, ticks):
    """The records do not hold the schedule, so even a run of years ago may be the latest due."""
    await write_records(locks, "report", *ticks)
    assert await show(cli, "report") == (LATER_TEXT, LATER, None)


async def test_failed_or_interrupted_run_is_no_success(cli, locks):
    await write_records(locks, "report", LATER)
    await run_job_once(locks, "report", OSError("The disk is full"))
    now = int(time.time())
    records = TickRecords("report", HANG_TIMEOUT_S)
    await records.write_interrupted(get_backend(locks), CLIENT_1, now, now, ttl_s=600)
    assert await show(cli, "report") == (LATER_TEXT, LATER, None)


async def test_clock_of_the_operator_does_not_hide_a_record(cli, locks):
    ahead = int(time.time()) + 3600
    await write_records(locks, "report", ahead)
    result = await cli("show", "report", "--json")
    assert (result.json["last_cron_success"], result.err) == (ahead, "")


async def test_job_with_a_stray_character_in_its_name_is_shown(cli, locks):
    await write_records(locks, "report\r", LATER)
    assert await show(cli, "report\r") == (LATER_TEXT, LATER, None)


async def test_name_that_is_too_long_for_a_job_is_shown(cli):
    assert await show(cli, "n" * 512) == ("", None, None)


async def test_other_data_under_the_name_of_a_record_is_reported(cli, locks):
    async with locks.lock("report@tick1"):
        text, tick, error = await show(cli, "report")
    assert (text, tick) == ("", None)
    assert "'report@tick1' contains unrelated data" in error


async def test_read_only_user_sees_the_last_success(cli, server, locks):
    async with create_acl_user(server, *OPERATOR_PERMISSIONS) as user:
        await check_job_differs_from_mistyped_name(cli, locks, f"--url={user.url(server)}")


async def test_user_who_may_read_only_the_lock_is_told_so(cli, server, make_client):
    await write_records(make_client(plain_keys=True), "report", LATER)
    async with create_acl_user(server, *OPERATOR_PERMISSIONS, "~report") as user:
        text, tick, error = await show(cli, "report", "--plain-keys", f"--url={user.url(server)}")
    assert (text, tick) == ("", None)
    assert error is not None
    assert "denied access" in error
    assert user.password not in error


async def test_break_does_not_read_the_records(cli, locks, monkeypatch):
    read_records = AsyncMock(return_value=LastSuccess())
    monkeypatch.setattr(TickRecords, "inspect", read_records)
    async with locks.lock("report", min_hold=60):
        pass
    assert (await cli("break", "report", "--yes")).code == 0
    read_records.assert_not_called()


@pytest.mark.deep
@REQUIRES_CLUSTER_SUPPORT
async def test_cluster_with_another_shard_down(cli):
    """A record that can still be read may be the older one, and must not pass for the last."""
    async with start_cluster() as cluster:
        owners = await cluster.get_slot_owners()
        down = cluster.nodes[2]

        def is_down(name):
            return owners[lock_slot(name)] is down

        names = (name for name in map("job {}".format, range(1000)) if not is_down(name))
        by_lost_records = {(is_down(f"{n}@tick1"), is_down(f"{n}@tick2")): n for n in names}
        intact = by_lost_records[False, False]
        halved = by_lost_records[False, True]
        async with LockClient.from_url(cluster.url, request_timeout=HANG_TIMEOUT_S) as locks:
            await write_records(locks, intact, EARLIER, LATER)
            await write_records(locks, halved, LATER, LATER + 60)
        down.kill()
        url = f"--url={cluster.url}"
        assert await show(cli, intact, url) == (LATER_TEXT, LATER, None)
        text, tick, error = await show(cli, halved, url)
    assert (text, tick) == (f"{LATER_TEXT}, or a later one", LATER)
    assert error is not None
