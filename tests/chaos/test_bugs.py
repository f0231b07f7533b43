"""Controls on real servers: the chaos plans must catch deliberate bugs in each backend."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

import pytest

from tests.chaos.checker import CheckResult
from tests.chaos.parallel import start_runs
from tests.chaos.plans import PLANS
from tests.chaos.report import format_report
from tests.chaos.runner import RunRequest
from tests.mutation.mutant import SourceMutation

pytestmark = pytest.mark.deep

SEED = 11
RUN_TIMEOUT_S = 1200.0


class DeliberateBug(NamedTuple):
    """A bug, the plan and the fault that reveal it, and how the checker's report of it starts."""

    mutation: SourceMutation
    plan: str
    fault_name: str
    violation: str


BUGS = {
    "a former holder is cancelled only once": DeliberateBug(
        SourceMutation(
            "aiodlock/_core/scope.py",
            "        self.cancel()\n        if number % _BURST_LENGTH:",
            "        if number % _BURST_LENGTH:",
        ),
        "persistent",
        "pause a stubborn holder",
        "former holder kept working",
    ),
    "Redis: a release does not check the owner": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/redis/lua/release.lua",
            "and (value == token or string.sub(value, 1, #token + 1) == token .. '/')",
            "",
        ),
        "persistent",
        "cancel tasks",
        "too many holders",
    ),
    "Redlock: two of five nodes are a majority": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/redis/quorum/voting.py", "node_count // 2 + 1", "node_count // 2"
        ),
        "redlock",
        "kill a majority",
        "too many holders",
    ),
    "Sentinel: locks are granted during the grace period": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/redis/lua/grace_before_acquire.lua",
            "if grace_left_ms > 0",
            "if false",
        ),
        "grace",
        "kill the leader",
        "too many holders",
    ),
    "PostgreSQL: a grant does not wait for the standby": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/postgres/sql/entry.sql", "IF NOT _must_sync THEN", "IF true THEN"
        ),
        "postgres",
        "promote a lagging standby",
        "too many holders",
    ),
    "etcd: an extension that got no reply counts": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/etcd/backend.py",
            "return [error]",
            "return [clock.compute_deadline(clock.now(), ttl_ms)]",
        ),
        "etcd",
        "cut off from all servers",
        "too many holders",
    ),
    "ZooKeeper: a release takes a lost connection for an expired session": DeliberateBug(
        SourceMutation(
            "aiodlock/_backends/zookeeper/contender.py",
            "queue.session.has_ended and (self._znode or self.is_in_doubt)",
            "queue.session.is_connecting and (self._znode or self.is_in_doubt)",
        ),
        "zookeeper",
        "kill a majority",
        "no progress",
    ),
}


def has_violation(start: str, check: CheckResult) -> bool:
    return any(violation.startswith(start) for violation in check.violations)


@pytest.mark.mutation
@pytest.mark.timeout(0)  # Waiting for the result has its own limit.
@pytest.mark.parametrize("name", BUGS)
def test_plan_catches_deliberate_bug(name: str) -> None:
    bug = BUGS[name]
    is_caught = partial(has_violation, bug.violation)
    request = RunRequest(bug.plan, SEED, (bug.fault_name,), until=is_caught, bug=bug.mutation)
    with start_runs([request], jobs=1) as [run]:
        result = run.get(RUN_TIMEOUT_S)
    print(format_report(result))
    assert is_caught(result.check)


@pytest.mark.mutation
@pytest.mark.parametrize("name", PLANS)
async def test_deployment_reports_a_held_lock_as_left_behind(name: str) -> None:
    async with PLANS[name].deployment() as deployment, AsyncExitStack() as stack:
        direct, _ = await deployment.start()
        assert await deployment.find_leftovers() == []
        locks = await direct.open(stack, "control")
        async with locks.lock("held").acquire(wait_timeout=60):
            assert await deployment.find_leftovers() != []


@pytest.mark.parametrize("name", BUGS)
def test_deliberate_bug_matches_the_code_and_the_plan(name: str) -> None:
    bug = BUGS[name]
    assert bug.mutation.path.read_text("utf-8").count(bug.mutation.old) == 1
    assert bug.fault_name in [fault_type.name for fault_type in PLANS[bug.plan].fault_types]
