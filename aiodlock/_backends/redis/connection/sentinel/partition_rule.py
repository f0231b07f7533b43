"""Decide when a network partition has cut a primary off. This module does no I/O.

A partition can leave a client on the same side as the primary. The Sentinels on the other side then
promote a replica, and the client does not hear of it. Both servers would grant the same locks.

A failover needs a replica and enough Sentinels on the other side, for `down-after-milliseconds`.
The client cannot see that side. It sees only which Sentinels have stopped answering it, and which
replicas have stopped answering the primary.

A false alarm ends leases and refuses every lock. So the rule accepts only what a partition looks
like, and not what a restart or an old fault looks like. All of these must hold:

1. The primary lists all its replicas as connected but silent. A stopped process closes its
   connection, so it does not count. A replica in a full sync is left out, because the primary does
   not report its silence.
2. Enough Sentinels for a failover have stopped answering, and at least two. A single address can be
   a load balancer, whose failure says nothing about the Sentinels behind it.
3. Those Sentinels fell silent at about the same time as the replicas. One that the client lost at
   another time, or never reached, is more likely to be stopped, removed or behind a firewall.

Machines that crash together look the same, and no client can tell them from a partition.

The rule waits `_PATIENCE_S` longer than the Sentinels do, so that it ignores a partition that is
too short for a failover. The monitor needs about 1.5 s more to apply the rule. Together, these two
delays must stay below `PROMOTION_GRACE_PERIOD_S` in `restart/gate.py`, after which the promoted
replica grants locks.
"""

import math
from collections.abc import Iterable
from typing import Final

_PATIENCE_S: Final = 2.0
MIN_VOTES: Final = 2  # For condition 2.
_TOGETHER_S: Final = 5.0  # For condition 3.
# A replica acknowledges only once a second, so a shorter silence means nothing.
MIN_DOWN_AFTER_S: Final = 1.0
# A query to a Sentinel takes 2 s to time out. A replica that fell silent together with that
# Sentinel has at least this lag by then, and a working one does not.
_SILENT_LAG_S: Final = 2


def count_failover_votes(sentinel_count: int, quorum: int) -> int:
    """Return the number of Sentinels that a failover needs."""
    majority = sentinel_count // 2 + 1
    return max(quorum, majority)


def compute_cut_off_time(
    *,
    sentinels_silent_since: Iterable[float],
    replicas_silent_since: float,
    votes_needed: int,
    down_after_s: float,
) -> float:
    """Return the time after which the primary counts as cut off, if the silence lasts until then.

    Return `math.inf` if the silence does not look like a partition, however long it lasts.

    Args:
        sentinels_silent_since: For each Sentinel whose latest query failed, when it last answered.
        replicas_silent_since: The result of `estimate_replica_silence`.
        votes_needed: The number of Sentinels that a failover needs.
        down_after_s: Sentinel's `down-after-milliseconds`, in seconds.
    """
    together = sorted(
        since
        for since in sentinels_silent_since
        if abs(since - replicas_silent_since) < _TOGETHER_S
    )
    votes_needed = max(votes_needed, MIN_VOTES)
    if len(together) < votes_needed:
        return math.inf
    enough_silent_since = together[votes_needed - 1]  # When the last needed one fell silent.
    partitioned_at = max(enough_silent_since, replicas_silent_since)
    return partitioned_at + max(down_after_s, MIN_DOWN_AFTER_S) + _PATIENCE_S


def estimate_replica_silence(lags_s: Iterable[int], asked_at: float) -> float:
    """Return since when all replicas have been silent, or `math.inf` if one of them works.

    The estimate is never later than the last acknowledgment from a replica.

    Args:
        lags_s: The `lag` of each online replica in the primary's `INFO`. There must be one or more.
        asked_at: When the client asked the primary.
    """
    lag_s = min(lags_s)
    if lag_s < _SILENT_LAG_S:
        return math.inf
    return asked_at - lag_s - 1  # The server counts whole seconds.
