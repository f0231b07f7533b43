"""Checks the workers' journals against the guarantees in docs/concepts/safety.md."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from tests.chaos.faults import InjectedFault
from tests.chaos.fenced_counter import CounterState
from tests.chaos.journal import NEVER_NS, HoldInterval, WaitInterval, WorkerLog
from tests.chaos.worker import MAX_SLOW_SECTION_S, waits_indefinitely
from tests.chaos.worker_pool import TTLS_S
from tests.support.internals import NS_PER_S, _clock

WAITER_TTL_S = _clock.compute_waiter_ttl(max(TTLS_S))
# The liveness bound after a holder or waiter dies, excluding the round trip.
MAX_RECOVERY_S = max(*TTLS_S, WAITER_TTL_S) + 2 * _clock.compute_poll_interval(WAITER_TTL_S)
SLACK_S = 1.5
"""Allowance for a busy machine, added to bounds for which loop lag is not measured."""
CLOCK_SLACK_NS = NS_PER_S // 50
"""Allowance for wall clock adjustments during a run."""
NOTIFICATION_SLACK_S = 0.25
"""Maximum delay in notifying a holder of a lost lease, excluding event loop lag."""

REVOKED_REASONS = ("lost:STOLEN", "lost:DELETED")


@dataclass
class RunHistory:
    """Everything recorded during a run.

    Attributes:
        injected: The injected faults, in order.
        faults_ended_ns: The time at which fault injection stopped.
        stuck: Workers that did not exit on request.
        leftovers: Keys that remained in Redis.
        wall_offset_ns: The wall clock minus the clock used in the journals.
    """

    injected: list[InjectedFault]
    logs: list[WorkerLog]
    resource: CounterState
    started_ns: int
    faults_ended_ns: int
    settled_ns: int
    stuck: list[int] = field(default_factory=list)
    leftovers: list[str] = field(default_factory=list)
    wall_offset_ns: int = 0

    @property
    def holds(self) -> list[HoldInterval]:
        holds = (hold for log in self.logs for hold in log.holds)
        return sorted(holds, key=lambda hold: hold.enter_ns)

    @property
    def waits(self) -> list[WaitInterval]:
        return [wait for log in self.logs for wait in log.waits]


@dataclass
class CheckResult:
    violations: list[str]
    grants: int
    overlaps_allowed: int
    overlaps_forbidden: int
    longest_overlap_s: float
    longest_gap_s: float
    longest_wait_s: float
    max_notification_delay_s: float
    outcomes: Counter[str]
    resource: CounterState


def check_history(history: RunHistory) -> CheckResult:
    holds = history.holds
    pairs = list(find_overlaps(holds))
    forbidden = [pair for pair in pairs if not is_overlap_allowed(*pair, history)]
    late = [(notification_delay_s(hold, history.logs), hold) for hold in holds]
    gaps = list(find_idle_gaps(history))
    return CheckResult(
        violations=[
            *(f"two holders at once: {_format_pair(history, *pair)}" for pair in forbidden),
            *(
                f"notified {seconds:.2f} s after the deadline: {_format_hold(history, hold)}"
                for seconds, hold in late
                if seconds > NOTIFICATION_SLACK_S
            ),
            *(
                f"the lock was not acquired for {seconds:.2f} s from {_format_time(history, since)}"
                for since, seconds in gaps
                if seconds > MAX_RECOVERY_S + SLACK_S
            ),
            *find_violations(history),
        ],
        grants=len(holds),
        overlaps_allowed=len(pairs) - len(forbidden),
        overlaps_forbidden=len(forbidden),
        longest_overlap_s=max((_overlap_s(*pair) for pair in pairs), default=0.0),
        longest_gap_s=max((seconds for _, seconds in gaps), default=0.0),
        longest_wait_s=max(measure_recovery_waits(history).values(), default=0.0),
        max_notification_delay_s=max((seconds for seconds, _ in late), default=0.0),
        outcomes=sum((log.outcomes for log in history.logs), Counter()),
        resource=history.resource,
    )


def find_violations(history: RunHistory) -> Iterator[str]:
    """Yield the violations in the grants, the workers, the counter and the leftover keys."""
    for pair in find_token_regressions(history.holds, history.injected):
        yield f"fencing token did not increase: {_format_pair(history, *pair)}"
    for hold in find_revoked(history.holds, history.injected):
        yield f"lease revoked before its deadline: {_format_hold(history, hold)}"
    for hold in history.holds:
        if hold.end_reason == "open":
            yield f"critical section never ended: {_format_hold(history, hold)}"
    if not history.holds:
        yield "the lock was never acquired"
    yield from find_starved_tasks(history)
    for log in history.logs:
        yield from (f"worker {log.worker}: {error}" for error in log.errors)
    yield from (f"worker {number} did not exit" for number in history.stuck)
    yield from (f"leftover key: {key}" for key in history.leftovers)
    if history.resource.lost_updates:
        yield f"the claim-first counter lost {history.resource.lost_updates} updates"


def find_overlaps(holds: Iterable[HoldInterval]) -> Iterator[tuple[HoldInterval, HoldInterval]]:
    """Yield each pair of overlapping intervals. `holds` must be sorted by entry time."""
    active: list[HoldInterval] = []
    for hold in holds:
        active = [earlier for earlier in active if earlier.leave_ns > hold.enter_ns]
        yield from ((earlier, hold) for earlier in active)
        active.append(hold)


def estimate_grant_ns(hold: HoldInterval, wall_offset_ns: int) -> int:
    """Estimate when the server granted the lock, from the fencing token.

    The token is the server's wall clock time in microseconds. The holder learns of the grant later,
    so the server may already have lost the key when the holder enters.
    """
    return min(hold.enter_ns, max(hold.requested_ns, _fencing_token(hold) * 1000 - wall_offset_ns))


def may_have_lost_data(injected: list[InjectedFault], since_ns: int, until_ns: int) -> bool:
    """Return whether a fault may have deleted the lock key during the given period."""
    return any(
        fault.fault_type.may_overlap and fault.end_ns >= since_ns and fault.begin_ns <= until_ns
        for fault in injected
    )


def is_overlap_allowed(first: HoldInterval, second: HoldInterval, history: RunHistory) -> bool:
    """Return whether the server may have lost data between the two grants."""
    older, newer = sorted((first, second), key=_fencing_token)
    since_ns = estimate_grant_ns(older, history.wall_offset_ns) - CLOCK_SLACK_NS
    until_ns = estimate_grant_ns(newer, history.wall_offset_ns) + CLOCK_SLACK_NS
    return may_have_lost_data(history.injected, since_ns, until_ns)


def find_token_regressions(
    holds: Iterable[HoldInterval], injected: list[InjectedFault]
) -> Iterator[tuple[HoldInterval, HoldInterval]]:
    """Yield (earlier, later) pairs of holds whose fencing tokens do not increase.

    All servers in a run share one clock, so tokens must increase even if the counter key is lost.
    The only exception is a grant that was lost and overtaken while its reply was in flight.
    """
    largest: HoldInterval | None = None
    for hold in holds:
        if (
            largest is not None
            and _fencing_token(hold) <= _fencing_token(largest)
            and (
                _fencing_token(hold) == _fencing_token(largest)
                or not may_have_lost_data(injected, hold.requested_ns, hold.enter_ns)
            )
        ):
            yield largest, hold
        if largest is None or _fencing_token(hold) > _fencing_token(largest):
            largest = hold


def find_revoked(
    holds: Iterable[HoldInterval], injected: list[InjectedFault]
) -> Iterator[HoldInterval]:
    for hold in holds:
        # A release reports these reasons only if the lease deadline has not passed.
        was_taken_after = (
            hold.end_reason not in REVOKED_REASONS and hold.exit_reason in REVOKED_REASONS
        )
        was_taken = hold.end_reason in REVOKED_REASONS and hold.body_ended_ns < hold.deadline_ns
        known_ns = hold.exit_ns if was_taken_after else hold.body_ended_ns
        if (was_taken or was_taken_after) and not may_have_lost_data(
            injected, hold.requested_ns, known_ns
        ):
            yield hold


def notification_delay_s(hold: HoldInterval, logs: list[WorkerLog]) -> float:
    """Return how long the body ran past its lease deadline, excluding event loop lag."""
    if hold.body_ended_ns <= hold.deadline_ns or hold.end_reason in ("killed", "open"):
        return 0.0
    lag_ns = logs[hold.worker].lag_ns(hold.deadline_ns, hold.body_ended_ns)
    return max(0, hold.body_ended_ns - hold.deadline_ns - lag_ns) / NS_PER_S


def find_idle_gaps(history: RunHistory) -> Iterator[tuple[int, float]]:
    """Yield (start in ns, duration in s) for each period in which no live worker held the lock.

    A period starts no earlier than the end of its last fault, because the lock may be unavailable
    until then.
    """
    ends = sorted([history.started_ns, *(fault.end_ns for fault in history.injected)])
    free_since = history.started_ns
    for hold in [*history.holds, None]:
        until_ns = history.settled_ns if hold is None else hold.enter_ns
        since = max([free_since, *(end for end in ends if end < until_ns)])
        if until_ns <= history.settled_ns and until_ns > since:
            yield since, (until_ns - since) / NS_PER_S
        if hold is not None:
            free_since = max(free_since, min(hold.leave_ns, history.settled_ns))


def measure_recovery_waits(history: RunHistory) -> dict[tuple[int, int], float]:
    """Return each task's wait for its first grant after the last fault, in seconds.

    Only tasks without a timeout are included. The keys are (worker, task).
    """
    first: dict[tuple[int, int], float] = {}
    for wait in sorted(history.waits, key=lambda wait: wait.end_ns):
        task_id = (wait.worker, wait.task)
        if (
            waits_indefinitely(wait.task)
            and wait.was_granted
            and wait.end_ns > history.faults_ended_ns
        ):
            first.setdefault(
                task_id, (wait.end_ns - max(history.faults_ended_ns, wait.start_ns)) / NS_PER_S
            )
    return first


def find_starved_tasks(history: RunHistory) -> Iterator[str]:
    """Report tasks without a timeout that waited longer than one turn for every other task."""
    live_workers = [log.worker for log in history.logs if log.is_closed]
    bound_s = MAX_RECOVERY_S + SLACK_S + len(history.logs) * len(TTLS_S) * MAX_SLOW_SECTION_S
    waited = measure_recovery_waits(history)
    tasks = {wait.task for wait in history.waits if waits_indefinitely(wait.task)}
    for task_id in itertools.product(live_workers, tasks):
        label = f"worker {task_id[0]}, task {task_id[1]}"
        if task_id not in waited:
            yield f"{label} never acquired the lock after the last fault"
        elif waited[task_id] > bound_s:
            yield f"{label} waited {waited[task_id]:.1f} s after the last fault"


def _fencing_token(hold: HoldInterval) -> int:
    assert hold.fencing_token is not None
    return hold.fencing_token


def _overlap_s(first: HoldInterval, second: HoldInterval) -> float:
    return (min(first.leave_ns, second.leave_ns) - second.enter_ns) / NS_PER_S


def _format_pair(history: RunHistory, first: HoldInterval, second: HoldInterval) -> str:
    nearby_faults = [
        f"{fault.fault_type.name} {_format_time(history, fault.begin_ns)} "
        f"to {_format_time(history, fault.end_ns)}"
        for fault in history.injected
        if fault.begin_ns < second.leave_ns and fault.end_ns > first.enter_ns - NS_PER_S
    ]
    return (
        f"{_format_hold(history, first)}; {_format_hold(history, second)}; faults: {nearby_faults}"
    )


def _format_hold(history: RunHistory, hold: HoldInterval) -> str:
    return (
        f"worker {hold.worker} task {hold.task} from {_format_time(history, hold.enter_ns)} "
        f"to {_format_time(history, hold.leave_ns)} token {hold.fencing_token} ({hold.end_reason}, "
        f"granted {_format_time(history, estimate_grant_ns(hold, history.wall_offset_ns))}, "
        f"deadline {_format_time(history, hold.deadline_ns)}, "
        f"body ended {_format_time(history, hold.body_ended_ns)}, "
        f"requested {_format_time(history, hold.requested_ns)})"
    )


def _format_time(history: RunHistory, instant_ns: int) -> str:
    return (
        "never" if instant_ns == NEVER_NS else f"{(instant_ns - history.started_ns) / NS_PER_S:.4f}"
    )
