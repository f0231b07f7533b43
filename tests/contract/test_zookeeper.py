"""Run the contract cases on ZooKeeper."""

from collections.abc import Iterator

import pytest

from aiodlock import UnsupportedFeatureError
from tests.backends.zookeeper.harness import ZooKeeperHarness
from tests.contract.cases import ContractCase, case_params
from tests.contract.deadlines import assert_exclusive_until_deadline
from tests.contract.harness import LOCK_ONLY_EXCLUSIONS, BackendHarness
from tests.support.servers.zookeeper import ZooKeeperServer

pytestmark = pytest.mark.deep

ZOOKEEPER_EXCLUSIONS = {
    **LOCK_ONLY_EXCLUSIONS,
    **dict.fromkeys(
        [
            "min_hold_delays_next_acquisition",
            "own_cooldown_confirms_a_repeated_release",
            "inspect_and_listing_report_a_cooldown",
            "failed_call_starts_a_cooldown",
            "cancelled_release_logs_the_cooldown_that_it_has_started",
            "cooldown_of_a_failed_call_outlasts_max_hold",
            "shorter_job_interval_takes_effect",
            "periodic_job_never_runs_early",
            "cron_job_stores_no_more_after_many_ticks",
            "cron_tick_records_survive_a_crash_between_any_two_requests",
        ],
        "znodes are ephemeral, so cooldowns are not supported",
    ),
    **dict.fromkeys(
        [
            "extend_never_shortens_lease",
            "renewal_continues_after_long_extension",
            "lease_expires_on_client_before_server",
        ],
        "extend(60) exceeds the session timeout and is rejected; see test_sessions",
    ),
    "lease_is_bounded_by_max_hold": "the client enforces `max_hold`; see test_sessions",
    "server_clock_jump_does_not_lengthen_lease": "sessions do not use the wall clock",
}


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[ZooKeeperServer]:
    with ZooKeeperServer() as server:
        yield server


@pytest.mark.parametrize("case", case_params(without=ZOOKEEPER_EXCLUSIONS))
async def test_zookeeper_contract(
    case: ContractCase[BackendHarness], zookeeper: ZooKeeperServer
) -> None:
    async with ZooKeeperHarness(zookeeper) as harness:
        await case(harness)


async def test_zookeeper_lease_is_exclusive_until_its_deadline(zookeeper: ZooKeeperServer) -> None:
    async with ZooKeeperHarness(zookeeper) as harness:
        await assert_exclusive_until_deadline(harness)


async def test_zookeeper_refuses_cooldown_on_error(zookeeper: ZooKeeperServer) -> None:
    async with ZooKeeperHarness(zookeeper) as harness:
        locks = await harness.new_client()
        async with locks.lock("a") as lease:
            with pytest.raises(UnsupportedFeatureError, match="use Redis or PostgreSQL"):
                lease.cooldown_on_error(5)
