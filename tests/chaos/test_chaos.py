"""Short runs of the `nox -s chaos` plans, and tests of the history checker."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis

from aiodlock import Lease, LockClient
from tests.chaos import journal
from tests.chaos.checker import RunHistory, check_history, find_overlaps
from tests.chaos.faults import ALL, FaultScope, FaultType, InjectedFault
from tests.chaos.fenced_counter import CounterState, FencedCounter, StaleTokenError
from tests.chaos.journal import HoldInterval, WaitInterval, WorkerLog
from tests.chaos.plans import (
    FAILOVER,
    FLUSHALL,
    KILL,
    MOVE_SLOT,
    PAUSE,
    PLANS,
    RESTART_EMPTY,
    RESTART_PERSISTENT,
    SERVER_PAUSE,
)
from tests.chaos.report import format_report
from tests.chaos.runner import FaultStats, PlanResult, run_plan
from tests.chaos.worker import waits_indefinitely
from tests.conftest import MakeClient
from tests.support.internals import NS_PER_S

pytestmark = pytest.mark.deep

SEED = 11
# Seconds of fault injection. A run is extended until every fault has affected a client.
SHORT_DURATIONS_S = {"kept": 4.0, "forget": 3.0, "failover": 1.0, "move": 2.0}
# A planned failover takes 30 s on a busy machine, and test_sentinel.py already covers one.
SLOW_FAULTS = {FAILOVER}


@pytest.fixture
def print_report(capsys: pytest.CaptureFixture[str]) -> Callable[[PlanResult], None]:

    def report(result: PlanResult) -> None:
        with capsys.disabled():
            print(f"{format_report(result)}\n  seed {result.seed}")

    return report


@pytest.mark.parametrize("name", SHORT_DURATIONS_S)
async def test_guarantees_hold_under_chaos_plan(
    name: str, print_report: Callable[[PlanResult], None]
) -> None:
    """Every fault affects a client, and the only anomalies are those that safety.md allows.

    The "forget" plan must produce an overlap. This shows that the journals and the checker can
    detect one, which would be a violation under any other plan.
    """
    fault_types = tuple(
        fault_type for fault_type in PLANS[name].fault_types if fault_type not in SLOW_FAULTS
    )
    plan = dataclasses.replace(PLANS[name], fault_types=fault_types)
    until = has_overlap if name == "forget" else bool
    result = await run_plan(plan, seed=SEED, seconds=SHORT_DURATIONS_S[name], until=until)
    print_report(result)
    assert result.problems == []
    assert name != "forget" or result.check.overlaps_allowed > 0


def has_overlap(folder: Path) -> bool:
    """Return whether the journals contain two completed holds that overlap."""
    logs = [journal.read_journal(path, 0) for path in folder.glob("worker-*") if not path.suffix]
    holds = (hold for log in logs for hold in log.holds if hold.end_reason != "open")
    return any(find_overlaps(sorted(holds, key=lambda hold: hold.enter_ns)))


# Checker tests with hand-written histories


def make_interval(
    worker: int, enter: float, leave: float, token: int, **overrides: object
) -> HoldInterval:
    """Return a hold that was requested 0.5 s before `enter` and ended normally."""
    enter_ns, leave_ns = round(enter * NS_PER_S), round(leave * NS_PER_S)
    fields: dict[str, Any] = {
        "requested_ns": enter_ns - NS_PER_S // 2,
        "body_ended_ns": leave_ns,
        **overrides,
    }
    return HoldInterval(worker, enter_ns, leave_ns, token, **fields)


def make_fault(
    fault_type: FaultType, begin: float, end: float, scope: FaultScope = ALL
) -> InjectedFault:
    """Return a fault that lasts from `begin` to `end`, in seconds."""
    return InjectedFault(fault_type, round(begin * NS_PER_S), round(end * NS_PER_S), scope)


def make_run(
    *holds: HoldInterval, faults: Sequence[InjectedFault] = (), is_quiet: bool = False
) -> RunHistory:
    """Return a ten-second history of two workers that both acquire after the last fault."""
    faults_ended_ns, settled_ns = 10 * NS_PER_S, 11 * NS_PER_S
    logs = [WorkerLog(number, is_ready=True, is_closed=True) for number in range(2)]
    for hold in holds:
        logs[hold.worker].holds.append(hold)
    for log in logs:
        log.waits.append(
            WaitInterval(log.worker, 0, faults_ended_ns, faults_ended_ns + 1, was_granted=True)
        )
    if not is_quiet:  # Add regular holds so that idle gaps are not reported.
        logs[0].holds += [
            make_interval(0, second + 0.9, second + 0.95, 1_000_000 + second, task=2)
            for second in range(11)
        ]
    return RunHistory([*faults], logs, CounterState(), 0, faults_ended_ns, settled_ns)


# A fencing token is the time of the grant in microseconds.
OVERLAPPING_INTERVALS = (make_interval(0, 0.2, 0.4, 200_000), make_interval(1, 0.3, 0.35, 300_000))
# The older lease was granted at 0.1 s and reached its holder 0.1 s later.
LATE_INTERVALS = (
    make_interval(0, 0.2, 0.4, 100_000, requested_ns=0),
    make_interval(1, 0.3, 0.35, 260_000, requested_ns=0),
)
STOLEN_INTERVALS = [
    make_interval(0, 0.2, 0.3, 1, **{field: "lost:STOLEN"}, exit_ns=round(0.3 * NS_PER_S))
    for field in ("end_reason", "exit_reason")
]
DATA_LOSS_FAULT = make_fault(FLUSHALL, 0.25, 0.26)
HISTORIES: dict[str, tuple[Sequence[HoldInterval], Sequence[InjectedFault], str]] = {
    "no overlap": ((make_interval(0, 0.2, 0.3, 1), make_interval(1, 0.3, 0.4, 2)), (), ""),
    "overlap": (OVERLAPPING_INTERVALS, (), "two holders at once"),
    # These faults lose no data, so they do not excuse an overlap.
    **{
        f"overlap, {fault_type.name}": (
            OVERLAPPING_INTERVALS,
            [make_fault(fault_type, 0.25, 0.26)],
            "two holders at once",
        )
        for fault_type in (KILL, PAUSE, RESTART_PERSISTENT, MOVE_SLOT)
    },
    "overlap across data loss": (OVERLAPPING_INTERVALS, [DATA_LOSS_FAULT], ""),
    "overlap across an empty restart": (
        OVERLAPPING_INTERVALS,
        [make_fault(RESTART_EMPTY, 0.25, 0.26)],
        "",
    ),
    "overlap after data loss": (
        OVERLAPPING_INTERVALS,
        [make_fault(FLUSHALL, 0.05, 0.1)],
        "two holders at once",
    ),
    "overlap before data loss": (
        OVERLAPPING_INTERVALS,
        [make_fault(FLUSHALL, 0.34, 0.36)],
        "two holders at once",
    ),
    "overlap, data loss while the reply is in flight": (
        LATE_INTERVALS,
        [make_fault(FLUSHALL, 0.15, 0.15)],
        "",
    ),
    "overlap, data loss before both grants": (
        LATE_INTERVALS,
        [make_fault(FLUSHALL, 0.05, 0.05)],
        "two holders at once",
    ),
    "overlap, data loss after both grants": (
        LATE_INTERVALS,
        [make_fault(FLUSHALL, 0.29, 0.29)],
        "two holders at once",
    ),
    # Two of the grants came after the data loss, so their overlap is a violation.
    "overlap of three": (
        (*OVERLAPPING_INTERVALS, make_interval(1, 0.31, 0.33, 310_000)),
        [DATA_LOSS_FAULT],
        "two holders at once: worker 1 task 0 from 0.3000 to 0.3500 token 300000",
    ),
    **{
        f"token {token} after 2": (
            (make_interval(0, 0.2, 0.3, 2), make_interval(1, 0.4, 0.5, token)),
            (),
            "fencing token did not increase",
        )
        for token in (1, 2)
    },
    "stolen, seen on extend": (STOLEN_INTERVALS[:1], (), "lease revoked before its deadline"),
    "stolen, seen on release": (STOLEN_INTERVALS[1:], (), "lease revoked before its deadline"),
    "stolen after data loss, seen on extend": (STOLEN_INTERVALS[:1], [DATA_LOSS_FAULT], ""),
    "stolen after data loss, seen on release": (STOLEN_INTERVALS[1:], [DATA_LOSS_FAULT], ""),
}


@pytest.mark.parametrize("history", HISTORIES)
def test_checker_reports_only_forbidden_histories(history: str) -> None:
    holds, faults, expected = HISTORIES[history]
    result = check_history(make_run(*holds, faults=faults))
    if expected:
        [problem] = result.violations
        assert problem.startswith(expected)
    else:
        assert result.violations == []
        assert result.overlaps_allowed == len(list(find_overlaps(holds)))


def test_checker_reports_late_notification_unless_loop_was_blocked() -> None:
    late = make_interval(
        1, 0.2, 0.3, 1, deadline_ns=NS_PER_S * 3 // 10, body_ended_ns=NS_PER_S * 13 // 10
    )
    run = make_run(late)
    [problem] = check_history(run).violations
    assert problem.startswith("notified 1.00 s after the deadline")
    run.logs[1].lags.append((NS_PER_S // 4, NS_PER_S * 125 // 100))
    assert check_history(run).violations == []


def test_checker_reports_long_gap_without_holder() -> None:
    """A fault during the gap restarts the measurement."""
    holds = make_interval(0, 0.2, 0.3, 1), make_interval(1, 5.0, 10.9, 2)
    [problem] = check_history(make_run(*holds, is_quiet=True)).violations
    assert problem.startswith("the lock was not acquired for 4.70 s")
    faults = [make_fault(KILL, 2.0, 2.5)]
    assert check_history(make_run(*holds, faults=faults, is_quiet=True)).violations == []


def test_checker_reports_unfinished_work_and_leftovers() -> None:
    """Covers a starved task, an open hold, an error, a stuck worker, a key and a lost update."""
    assert waits_indefinitely(0)
    run = make_run(make_interval(0, 0.2, 0.3, 1, end_reason="open"))
    run.logs[1].waits[:] = [WaitInterval(1, 0, 0, 20 * NS_PER_S, was_granted=False)]
    run.logs[0].errors.append("an exception")
    run.stuck, run.leftovers = [1], ["a key"]
    run.resource.commits += 1
    first, *others = check_history(run).violations
    assert first.startswith("critical section never ended: worker 0")
    assert others == [
        "worker 1, task 0 never acquired the lock after the last fault",
        "worker 0: an exception",
        "worker 1 did not exit",
        "leftover key: a key",
        "the claim-first counter lost 1 updates",
    ]


@pytest.mark.parametrize(
    ("hit_holder", "hit_waiter", "losses", "is_exercised"),
    [(1, 0, 1, True), (0, 1, 1, False), (1, 1, 0, False)],
)
def test_fault_counts_as_exercised_only_if_it_affects_its_target(
    hit_holder: int, hit_waiter: int, losses: int, is_exercised: bool
) -> None:
    """A server pause that exceeds the TTL must make a holder lose its lease."""
    assert SERVER_PAUSE.needs_loss
    assert FaultStats(SERVER_PAUSE, 1, hit_holder, hit_waiter, losses).is_exercised is is_exercised


# Fenced counter tests


async def test_claim_first_prevents_lost_update_that_write_only_check_allows(
    make_client: MakeClient, redis: Redis, tmp_path: Path
) -> None:
    """After data loss, two holders both read before either writes, in token order."""
    resource = FencedCounter(tmp_path / "resource")

    async def read_in_section(locks: LockClient) -> tuple[Lease, int, int]:
        lease = await locks.lock("name").acquire()
        resource.claim(lease.fencing_token)
        return lease, *resource.read(lease.fencing_token)

    async with make_client() as first, make_client() as second:
        old = await read_in_section(first)
        await redis.flushall()
        new = await read_in_section(second)
        for lease, value, loose in (old, new):
            lease.check()  # Both holders still consider their leases valid.
            with contextlib.suppress(StaleTokenError):
                resource.write(lease.fencing_token, value + 1, loose + 1)
    assert (resource.state.loose_commits, resource.state.loose_lost_updates) == (2, 1)
    assert (resource.state.commits, resource.state.lost_updates) == (1, 0)
    assert resource.state.outcomes["write refused"] == 1
