"""What `aiodlock doctor` says about real Sentinels."""

import pytest

from tests.support.doctor import DURABLE_OPTIONS, run_doctor
from tests.support.servers.partition import configure_sentinels
from tests.support.servers.redis import (
    HOST,
    SERVICE,
    create_acl_user,
    execute_command,
    module_fixture,
    start_sentinels,
)

pytestmark = pytest.mark.deep

NOTES = {"async-replication"}  # Every primary with a replica gets these.


@module_fixture
async def servers():
    options = (*DURABLE_OPTIONS, "--min-replicas-to-write", "1")
    async with start_sentinels(down_after_s=60, server_args=options) as created:
        yield created


@pytest.fixture
async def deployment(servers):
    await configure_sentinels(servers, "down-after-milliseconds", 60)
    return servers


def list_addresses(deployment):
    return [f"{HOST}:{sentinel.port}" for sentinel in deployment.sentinels]


def make_url(*addresses):
    return f"redis+sentinel://{','.join(addresses)}/{SERVICE}"


async def test_correct_setup_is_named_and_gets_no_warning(deployment):
    report = await run_doctor(deployment.url)
    assert (report.code, report.kinds) == (0, NOTES)
    assert report.ok["server"].endswith(f"primary of the Sentinel service '{SERVICE}'")
    assert report.ok["partitions"] == "can be detected; all 3 Sentinels answer"


async def test_sentinel_user_with_the_documented_permissions_gets_no_warning(deployment):
    rules = ("on", ">secret", "+sentinel|masters", "+sentinel|get-master-addr-by-name")
    for sentinel in deployment.sentinels:
        await execute_command(sentinel, "ACL", "SETUSER", "locker", *rules)
    url = f"{deployment.url}?sentinel_username=locker&sentinel_password=secret"
    report = await run_doctor(url)
    assert (report.code, report.kinds) == (0, NOTES | {"check-skipped"})
    assert "SENTINEL MYID" in report.bad["check-skipped"]
    assert "partitions" in report.ok

    for sentinel in deployment.sentinels:
        await execute_command(sentinel, "ACL", "SETUSER", "locker", "+sentinel|myid")
    assert (await run_doctor(url)).kinds == NOTES


async def test_one_address_cannot_detect_a_partition(deployment):
    report = await run_doctor(make_url(list_addresses(deployment)[0]))
    assert report.code == 1
    assert report.kinds == NOTES | {"unlisted-sentinels", "undetected-partitions"}
    assert "needs 2 Sentinels, but the URL reaches 1" in report.bad["undetected-partitions"]
    assert "partitions" not in report.ok


async def test_sentinel_with_two_names_is_reported(deployment):
    first, second, _ = list_addresses(deployment)
    alias = first.replace(HOST, "localhost")
    report = await run_doctor(make_url(first, alias, second))
    assert (report.code, report.kinds) == (1, NOTES | {"duplicate-sentinel"})
    assert report.bad["duplicate-sentinel"] == f"{first} and {alias} lead to the same Sentinel"


async def test_advice_for_different_down_after_settings_removes_the_warning(deployment):
    odd_one = deployment.sentinels[2]
    await execute_command(odd_one, "SENTINEL", "SET", SERVICE, "down-after-milliseconds", 90_000)
    report = await run_doctor(deployment.url)
    assert (report.code, report.kinds) == (1, NOTES | {"down-after-differs"})
    assert f"90000 on {HOST}:{odd_one.port}" in report.bad["down-after-differs"]

    _, command, _ = report.fixes["down-after-differs"].split("`")
    command = command.replace("<service>", SERVICE).replace("<value>", "70000")
    for sentinel in deployment.sentinels:
        await execute_command(sentinel, *command.split())
    assert (await run_doctor(deployment.url)).code == 0


async def test_listed_server_that_gives_no_answer_is_named(deployment):
    first, second, _ = list_addresses(deployment)
    replica = f"{HOST}:{(await deployment.get_replica()).port}"
    report = await run_doctor(make_url(first, second, replica))
    assert (report.code, report.kinds) == (0, NOTES | {"unreachable-sentinel"})
    assert report.bad["unreachable-sentinel"].startswith(f"{replica}: unknown command")
    assert "partitions" not in report.ok


async def test_redis_user_without_info_cannot_detect_a_partition(deployment):
    primary = await deployment.get_master()
    async with create_acl_user(primary, "~*", "&*", "+@all", "-info") as user:
        report = await run_doctor(deployment.url.replace("//", f"//{user.name}:{user.password}@"))
    assert report.bad["undetected-partitions"] == "the Redis user cannot run INFO"
