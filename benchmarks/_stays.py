"""From who was inside when to waits, hand-offs, fairness, overlaps: pure arithmetic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from aiodlock.cli.demo import scenario


class HoldInterval(NamedTuple):
    """One task's time inside the section, in ns of the monotonic clock.

    `acquired_ns` is read after acquiring returned, `released_ns` before releasing was called.
    """

    task_id: str
    requested_ns: int
    acquired_ns: int
    released_ns: int


def count_overlaps(intervals: Iterable[HoldInterval]) -> int:
    """How many began while another one was inside: 0, if the lock is one."""
    converted = (
        scenario.Interval(0, interval.acquired_ns, interval.released_ns) for interval in intervals
    )
    return len(scenario.find_overlaps(converted))


def compute_handoff_times_ms(intervals: Iterable[HoldInterval]) -> list[float]:
    """From just before each release to the next one's being inside, where that is another task."""
    ordered = sorted(intervals, key=lambda interval: interval.acquired_ns)
    return [
        (later.acquired_ns - earlier.released_ns) / 1e6
        for earlier, later in pairwise(ordered)
        if later.task_id != earlier.task_id
    ]


def compute_longest_wait_ms(
    intervals: Iterable[HoldInterval], unserved_ms: Iterable[float]
) -> float:
    """The longest time from asking to being inside, or to giving up."""
    waits = [(interval.acquired_ns - interval.requested_ns) / 1e6 for interval in intervals]
    return max([*waits, *unserved_ms], default=0.0)


def count_acquisitions(intervals: Iterable[HoldInterval], task_ids: Iterable[str]) -> list[int]:
    """How often each was inside, those included who never were."""
    acquisitions = Counter(interval.task_id for interval in intervals)
    return [acquisitions[task_id] for task_id in task_ids]


def compute_jain_index(shares: Sequence[float]) -> float:
    """Jain's index of fairness: 1 if all got the same, 1/n if one got everything."""
    squares = sum(share * share for share in shares)
    return sum(shares) ** 2 / (len(shares) * squares) if squares else 0.0


def compute_percentile(values: Sequence[float], percent: float) -> float:
    """The smallest value that *percent* of them do not exceed; nan of nothing."""
    if not values:
        return float("nan")
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]
