"""The contract on ZooKeeper."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.backends.zookeeper.harness import ZooKeeperHarness
from tests.contract.cases import ContractCase, case_params
from tests.contract.harness import LOCK_ONLY_EXCLUSIONS, BackendHarness
from tests.support.servers.zookeeper import ZooKeeperServer

pytestmark = pytest.mark.deep

SHARED_LOCK_EXCLUSIONS = {
    **LOCK_ONLY_EXCLUSIONS,
    **dict.fromkeys(
        [
            "a_name_stays_taken_for_as_long_as_was_asked",
            "a_shorter_job_interval_takes_effect",
            "a_job_is_run_in_turn_and_never_too_early",
        ],
        "no node outlives its process: hold_at_least and every are refused",
    ),
    **dict.fromkeys(
        ["an_extension_never_shortens", "a_deadline_is_never_later_than_the_keys"],
        "extend(60) is more than the session has, and is refused; test_sessions has the rest",
    ),
    "a_lease_is_bounded_by_max_hold": "the client ends the node, not the server: see test_sessions",
    "a_key_that_lives_too_long_is_not_believed_in": "sessions do not go by the wall clock",
}


@pytest.fixture(scope="module")
def zookeeper() -> Iterator[ZooKeeperServer]:
    with ZooKeeperServer() as server:
        yield server


@pytest.mark.parametrize("rule", case_params(without=SHARED_LOCK_EXCLUSIONS))
async def test_zookeeper_keeps_the_rule(
    rule: ContractCase[BackendHarness], zookeeper: ZooKeeperServer
) -> None:
    async with ZooKeeperHarness(zookeeper) as world:
        await rule(world)
