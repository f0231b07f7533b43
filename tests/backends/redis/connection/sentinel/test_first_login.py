"""A mistake in the Sentinels' addresses or credentials is raised at once, but an outage is not."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial

import pytest
from redis.asyncio.sentinel import MasterNotFoundError
from redis.exceptions import ResponseError

from aiodlock import LockClient, PermissionDeniedError, ServerUnreachableError, sync
from aiodlock._backends.redis.connection.errors import SentinelSetupError
from aiodlock._backends.redis.connection.sentinel.failures import classify_failure
from aiodlock._backends.redis.connection.sentinel.monitor import SentinelMonitor
from aiodlock.testing import lock_server
from tests.support.cli_runner import CliRunner
from tests.support.doctor import run_doctor
from tests.support.internals import MonitorHistory
from tests.support.polling import HANG_TIMEOUT_S
from tests.support.servers.redis import HOST, SERVICE, SentinelServer, module_fixture
from tests.support.virtual.sentinel import SentinelDeployment

WRONG_PASSWORD = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"
NOT_A_SENTINEL = b"-ERR unknown command 'SENTINEL', with args beginning with: 'MASTERS'\r\n"


async def work():
    pass


@pytest.fixture
async def deployment(virtual_loop):
    async with AsyncExitStack() as stack:
        deployment = SentinelDeployment(virtual_loop, stack)
        deployment.old.replication_id = 1  # `failover_grace` requires one.
        yield deployment


def refuse(*sentinels, reply=WRONG_PASSWORD):
    for sentinel in sentinels:
        sentinel.refusal = reply


@pytest.mark.parametrize("failover_grace", [None, 0, 5])
async def test_job_does_not_start_until_a_mistake_is_corrected(deployment, failover_grace):
    refuse(*deployment.sentinels[:2])
    refuse(deployment.sentinels[2], reply=NOT_A_SENTINEL)
    locks = LockClient(deployment.redis(), failover_grace=failover_grace)
    async with locks, locks.job_group() as jobs:
        with pytest.raises(PermissionDeniedError, match=r"'sentinel_password'.*not a Sentinel"):
            await jobs.start("report", work)
        with pytest.raises(PermissionDeniedError):
            await jobs.start("report", work, cron="0 * * * *")
        with pytest.raises(PermissionDeniedError):
            await locks.run_job("report", work)
        refuse(*deployment.sentinels, reply=None)
        await locks.run_job("report", work)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_rejection_is_an_outage_while_another_sentinel_is_down(deployment, fault):
    """That Sentinel may accept the password, as in the middle of a password change."""
    refuse(*deployment.sentinels[:2])
    getattr(deployment.sentinels[2], fault)()
    async with LockClient(deployment.redis()) as locks, locks.job_group() as jobs:
        await jobs.start("report", work, every=60)
        with pytest.raises(ServerUnreachableError, match="'sentinel_password'"):
            await locks.lock("a").acquire(wait_timeout=30)


def reject_first_logins(deployment, monkeypatch, count):
    def reject_or_respond(sentinel, respond, request):
        sentinel.refusal = WRONG_PASSWORD if sentinel.queries < count else None
        return respond(request)

    for sentinel in deployment.sentinels:
        respond = partial(reject_or_respond, sentinel, sentinel.respond)
        monkeypatch.setattr(sentinel, "respond", respond)


async def test_one_rejection_is_no_mistake(deployment, monkeypatch):
    """Behind a load balancer, the next connection can reach a Sentinel that accepts the login."""
    reject_first_logins(deployment, monkeypatch, 2)
    async with LockClient(deployment.redis()) as locks:
        await locks.run_job("report", work)


async def test_concurrent_callers_do_not_use_up_the_repeated_logins(deployment, monkeypatch):
    reject_first_logins(deployment, monkeypatch, 4)
    async with LockClient(deployment.redis()) as locks, locks.job_group() as jobs:
        await asyncio.gather(*(jobs.start(f"job{n}", work, every=60) for n in range(30)))
        await asyncio.sleep(1)


@pytest.mark.parametrize("reply_delay_s", [0.001, 0.1])
async def test_wrong_password_fails_within_a_second(deployment, reply_delay_s):
    refuse(*deployment.sentinels)
    for sentinel in deployment.sentinels:
        sentinel.delay_s = reply_delay_s
    async with LockClient(deployment.redis()) as locks, locks.job_group() as jobs:
        started_at = time.monotonic()
        with pytest.raises(PermissionDeniedError):
            await jobs.start("report", work)
        assert time.monotonic() - started_at < 1
    assert all(sentinel.queries <= 16 for sentinel in deployment.sentinels)


async def test_error_that_shows_no_mistake_is_an_outage(deployment):
    refuse(*deployment.sentinels, reply=b"-ERR max number of clients reached\r\n")
    async with LockClient(deployment.redis()) as locks:
        with pytest.raises(ServerUnreachableError, match="max number of clients"):
            await locks.lock("a").try_acquire()


async def test_holder_reconnects_although_every_sentinel_now_rejects_it(deployment):
    async with LockClient(deployment.redis()) as locks, locks.lock("a") as lease:
        refuse(*deployment.sentinels)
        await asyncio.sleep(70)  # The client forgets the Sentinels' last reports.
        deployment.old.restart()
        await asyncio.sleep(60)
        assert lease.is_held
        async with locks.lock("b"):
            pass


async def test_max_stall_thread_takes_a_rejection_for_an_outage(deployment):
    refuse(*deployment.sentinels)
    manager = deployment.redis().connection_pool.sentinel_manager
    monitor = SentinelMonitor(manager, SERVICE, 5, MonitorHistory((HOST, deployment.old.port)))
    deployment.stack.push_async_callback(monitor.aclose)
    with pytest.raises(MasterNotFoundError, match="'sentinel_password'") as raised:
        await monitor.resolve_primary()
    assert not isinstance(raised.value, SentinelSetupError)


@pytest.mark.parametrize(("command", "is_mistake"), [("`SENTINEL`", True), ("'CLIENT'", False)])
def test_only_an_unknown_sentinel_command_shows_another_server(command, is_mistake):
    assert classify_failure(ResponseError(f"unknown command {command}")).is_mistake is is_mistake


@module_fixture
async def ports():
    config = "requirepass right\nuser limited on >right +@connection\n"
    async with lock_server() as redis, SentinelServer(redis.port, config) as sentinel:
        yield {"redis": redis.port, "sentinel": sentinel.port}


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("server", "query", "advice"),
    [
        ("sentinel", "", "'sentinel_password'"),
        ("sentinel", "?protocol=2", "'sentinel_password'"),
        ("sentinel", "?sentinel_password=s3cret", "'sentinel_password'"),
        ("sentinel", "?sentinel_username=limited&sentinel_password=right", "ACL rules"),
        ("redis", "", "not a Sentinel"),
    ],
)
async def test_every_interface_names_the_mistake(ports, capsys, monkeypatch, server, query, advice):
    url = f"redis+sentinel://{HOST}:{ports[server]}/{SERVICE}{query}"
    async with (
        LockClient.from_url(url, request_timeout=HANG_TIMEOUT_S) as locks,
        locks.job_group() as jobs,
    ):
        with pytest.raises(PermissionDeniedError, match=advice) as raised:
            await jobs.start("report", work, every=60)
        assert "s3cret" not in str(raised.value)
        with pytest.raises(PermissionDeniedError, match=advice):
            await locks.lock("a").acquire()

    def acquire_blocking():
        with sync.LockClient.from_url(url, request_timeout=HANG_TIMEOUT_S) as blocking:
            blocking.lock("a").acquire()

    with pytest.raises(PermissionDeniedError, match=advice):
        await asyncio.to_thread(acquire_blocking)

    cli = CliRunner(capsys, monkeypatch, url)
    for command in (["ls"], ["show", "a"], ["wait", "a"]):
        result = await cli(*command)
        assert result.code == 77
        assert advice in result.err

    report = await run_doctor(url)
    assert report.code == 2
    assert advice in report.bad["sentinel-refused"]


@pytest.mark.realtime
async def test_data_server_with_a_password_gets_advice_about_the_port():
    async with lock_server("--requirepass", "right") as redis:
        url = f"redis+sentinel://:right@{HOST}:{redis.port}/{SERVICE}"
        async with LockClient.from_url(url, request_timeout=HANG_TIMEOUT_S) as locks:
            with pytest.raises(PermissionDeniedError, match=r"'sentinel_password', and the port"):
                await locks.lock("a").acquire()


@pytest.mark.realtime
async def test_doctor_names_the_services_if_the_url_has_another(ports):
    url = f"redis+sentinel://{HOST}:{ports['sentinel']}/typo?sentinel_password=right"
    report = await run_doctor(url)
    assert f"known names: {SERVICE!r}" in report.bad["unknown-service"]
