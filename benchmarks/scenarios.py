"""Benchmark scenarios. Each one pairs a workload with the clients that run it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

WARM_UP_S: Final = 0.3
QUICK_WARM_UP_S: Final = 0.1


@dataclass(frozen=True)
class Scenario:
    """A workload, its parameters and the clients to measure.

    Attributes:
        workload: A key of `workloads.WORKLOADS`.
        tasks: Number of tasks, waiters or leases in each process, depending on the workload.
        quick_clients: The clients that `--quick` measures. If there are none, `--quick` skips the
            scenario.
        cluster_nodes: Number of Redis Cluster nodes, or 1 for a standalone server.
        quorum_size: Number of independent Redlock servers, or 0 if Redlock is not used.
        fault: A key of `harness.faults.FAULTS`. The fault affects the last server of the quorum.
        max_rounds: Maximum number of rounds. A few rounds are enough for metrics that vary little,
            such as byte and message counts.
        backend: The type of server: "redis", "postgres", "etcd" or "zookeeper".
        server_options: Extra command-line options for each Redis server.
        time_limit_s: The time after which a workload with a fixed amount of work gives up.
    """

    name: str
    title: str
    workload: str
    tasks: int
    clients: tuple[str, ...]
    window_s: float = 0.6
    quick_clients: tuple[str, ...] = ()
    quick_window_s: float = 0.5
    processes: int = 1
    ttl_s: float = 10.0
    cluster_nodes: int = 1
    quorum_size: int = 0
    fault: str = ""
    max_rounds: int = 1000
    backend: str = "redis"
    server_options: tuple[str, ...] = ()
    time_limit_s: float = 15.0


_AIODLOCK_ONLY: Final = ("aiodlock",)
_BASE_CLIENTS: Final = ("aiodlock", "redis-py", "baseline-scripts")
_UVLOOP_CLIENTS: Final = ("aiodlock-uvloop", "redis-py-uvloop", "baseline-scripts-uvloop")
_PEER_CLIENTS: Final = (
    *("fifo", "python-redis-lock", "pottery", "coredis", "redis-lock-py", "node-redlock"),
)
_UNCONTENDED_CLIENTS: Final = (
    *_BASE_CLIENTS,
    *("aiodlock-with", "raw", "baseline", "baseline-uvloop"),
    *_PEER_CLIENTS,
    *_UVLOOP_CLIENTS,
)
_CONTENDED_CLIENTS: Final = (
    *_BASE_CLIENTS,
    *("aiodlock-with", "fifo", "python-redis-lock", "redis-lock-py", "coredis"),
)
_HANDOFF_CLIENTS: Final = ("aiodlock", "redis-py", "baseline-scripts", "fifo")
_BLOCKING_CLIENTS: Final = ("aiodlock-sync", "redis-py-sync", "python-redis-lock-renewing")
_SHARED_LOCK_CLIENTS: Final = ("aiodlock", "reader", "writer", "semaphore")
AIODLOCK_QUORUM_CLIENTS: Final = ("quorum", "quorum-fenced")
"""aiodlock's Redlock clients: the first without fencing tokens, the second with them."""
QUORUM_PEERS: Final = ("aioredlock", "redlock-ng", "pottery")
"""The other Python libraries that implement Redlock."""
_ALL_QUORUM_CLIENTS: Final = (
    *AIODLOCK_QUORUM_CLIENTS,
    *("baseline-quorum", "baseline-quorum-scripts"),
    *QUORUM_PEERS,
    "node-redlock",
)


def _make_fault_scenario(
    fault: str, title: str, clients: tuple[str, ...], **options: Any
) -> Scenario:
    """Create a scenario that measures one task before and after one of five servers fails."""
    return Scenario(
        f"fault-{fault}", f"1 task using Redlock on 5 servers, while {title}", "node_failure", 1,
        clients, window_s=4.0, quick_window_s=2.0, quorum_size=5, fault=fault, **options,
    )  # fmt: skip


SCENARIOS: Final = (
    Scenario(
        "cycle-1", "1 task, uncontended", "uncontended", 1,
        (*_UNCONTENDED_CLIENTS, "baseline-redis-py", "failover-grace", "max-stall"),
        quick_clients=(*_UNCONTENDED_CLIENTS, "baseline-redis-py"),
    ),
    Scenario(
        "cycle-10", "10 tasks, each with its own lock", "uncontended", 10, (*_BASE_CLIENTS, "fifo"),
        max_rounds=3,
    ),
    Scenario(
        "cycle-100", "100 tasks, each with its own lock", "uncontended", 100,
        (*_BASE_CLIENTS, *_UVLOOP_CLIENTS, "aiodlock-with", "raw", "baseline", "fifo",
        "node-redlock", "failover-grace", "max-stall"),
        quick_clients=(*_BASE_CLIENTS, "raw", "baseline", "fifo", "node-redlock"),
    ),
    Scenario(
        "cycle-1000", "1000 tasks, each with its own lock", "uncontended", 1000,
        (*_BASE_CLIENTS, "aiodlock-with", "aiodlock-uvloop", "redis-py-pool", "baseline", "fifo"),
        # Up to 1000 cycles are still in progress when the measurement ends, and they are not
        # counted. Measuring for longer keeps that error small.
        window_s=1.5, quick_clients=("aiodlock", "redis-py-pool", "baseline-scripts"),
        quick_window_s=1.5,
    ),
    Scenario(
        "readers-1", "1 task using a read lock, write lock or semaphore", "uncontended", 1,
        _SHARED_LOCK_CLIENTS, max_rounds=3,
    ),
    Scenario(
        "readers-100", "100 tasks using read locks, write locks or semaphores", "uncontended", 100,
        (*_SHARED_LOCK_CLIENTS, "readers-together"), max_rounds=3,
    ),
    Scenario(
        "handoff-2", "2 tasks competing for one lock", "contended", 2, _HANDOFF_CLIENTS,
        quick_clients=_HANDOFF_CLIENTS,
    ),
    Scenario(
        "handoff-10", "10 tasks competing for one lock", "contended", 10, _HANDOFF_CLIENTS,
        quick_clients=_BASE_CLIENTS, max_rounds=3,
    ),
    Scenario(
        "handoff-100", "100 tasks competing for one lock", "contended", 100,
        (*_CONTENDED_CLIENTS, "redis-py-pool", "aiodlock-uvloop"), window_s=2.0,
        quick_clients=(*_HANDOFF_CLIENTS, "python-redis-lock"), quick_window_s=1.0,
    ),
    Scenario(
        "handoff-1000", "1000 tasks competing for one lock", "contended", 1000,
        ("aiodlock", "redis-py-pool", "baseline-scripts", "fifo"), window_s=2.0, max_rounds=3,
    ),
    Scenario(
        "processes", "4 processes with 5 tasks each, one lock", "contended", 5,
        (*_CONTENDED_CLIENTS, "aiodlock-uvloop"), window_s=1.5, processes=4,
        quick_clients=_HANDOFF_CLIENTS, quick_window_s=1.0,
    ),
    Scenario(
        "threads-1", "1 thread using a blocking client, uncontended", "uncontended", 1,
        _BLOCKING_CLIENTS, window_s=1.0, quick_clients=_BLOCKING_CLIENTS,
    ),
    Scenario(
        "threads-8", "8 threads using a blocking client, one lock", "contended", 8,
        _BLOCKING_CLIENTS, window_s=4.0, max_rounds=3,
    ),
    Scenario(
        "idle-10", "10 tasks waiting for a lock that stays held", "idle_waiters", 10,
        ("aiodlock", "redis-py", "fifo"),
        window_s=6.0, max_rounds=3,
    ),
    Scenario(
        "idle-100", "100 tasks waiting for a lock that stays held", "idle_waiters", 100,
        ("aiodlock", "redis-py-pool", "fifo"), window_s=6.0,
        quick_clients=("aiodlock", "redis-py-pool"), quick_window_s=4.0,
    ),
    Scenario(
        "idle-1000", "1000 tasks waiting for a lock that stays held", "idle_waiters", 1000,
        ("aiodlock", "redis-py-pool"), window_s=6.0,
        quick_clients=("aiodlock",), quick_window_s=4.0,
    ),
    Scenario(
        "leases-100", "100 held leases, TTL 3 s", "held_leases", 100,
        ("aiodlock", "baseline-scripts", "fifo"), window_s=4.0, ttl_s=3.0, max_rounds=3,
    ),
    Scenario(
        "leases-1000", "1000 held leases, TTL 3 s", "held_leases", 1000,
        ("aiodlock", "baseline-scripts", "fifo"), window_s=4.0, ttl_s=3.0, max_rounds=3,
    ),
    Scenario(
        "leases-10000", "10,000 held leases, TTL 3 s", "held_leases", 10_000,
        ("aiodlock", "baseline-scripts"),
        window_s=4.0, ttl_s=3.0, quick_clients=("aiodlock", "baseline-scripts"), quick_window_s=4.0,
    ),
    Scenario(
        "client-memory", "client memory for 2000 held leases", "client_memory", 2000,
        ("aiodlock", "baseline-scripts", "fifo"), ttl_s=3.0, quick_clients=_AIODLOCK_ONLY,
        max_rounds=2,
    ),
    Scenario(
        "lock-memory", "server memory for 1000 held locks", "lock_memory", 1000,
        _HANDOFF_CLIENTS, ttl_s=60.0, quick_clients=_AIODLOCK_ONLY, max_rounds=2,
    ),
    Scenario(
        "queue-memory", "server memory for 1000 waiters on one lock", "queue_memory", 1000,
        ("aiodlock", "redis-py-pool", "fifo"), quick_clients=_AIODLOCK_ONLY, max_rounds=2,
    ),
    Scenario(
        "cluster", "2 processes with 5 tasks each, one lock, 3-node Redis Cluster", "contended", 5,
        ("aiodlock", "redis-py"), window_s=2.0, processes=2, cluster_nodes=3,
        max_rounds=2,
    ),
    Scenario(
        "quorum-3", "1 task, uncontended, Redlock on 3 servers", "uncontended", 1,
        (*_ALL_QUORUM_CLIENTS, "baseline-quorum-redis-py"), window_s=1.0, quorum_size=3,
    ),
    Scenario(
        "quorum-5", "1 task, uncontended, Redlock on 5 servers", "uncontended", 1,
        (*_ALL_QUORUM_CLIENTS, "baseline-quorum-redis-py"), window_s=1.0, quorum_size=5,
        quick_clients=(*AIODLOCK_QUORUM_CLIENTS, "baseline-quorum", "baseline-quorum-scripts",
        QUORUM_PEERS[0]),
    ),
    Scenario(
        "quorum-tasks", "100 tasks, each with its own lock, Redlock on 5 servers", "uncontended",
        100,
        _ALL_QUORUM_CLIENTS,
        window_s=1.0, quorum_size=5, quick_clients=AIODLOCK_QUORUM_CLIENTS,
    ),
    Scenario(
        "quorum-contended", "10 tasks competing for one lock, Redlock on 5 servers", "contended",
        10,
        (*AIODLOCK_QUORUM_CLIENTS, *QUORUM_PEERS, "node-redlock"), window_s=2.0, quorum_size=5,
        max_rounds=3,
    ),
    _make_fault_scenario(
        "stopped", "one server is paused with SIGSTOP", _ALL_QUORUM_CLIENTS,
        quick_clients=AIODLOCK_QUORUM_CLIENTS,
    ),
    _make_fault_scenario(
        "refusing", "one server refuses connections", AIODLOCK_QUORUM_CLIENTS, max_rounds=3,
    ),
    _make_fault_scenario(
        "read-only", "one server is read-only", AIODLOCK_QUORUM_CLIENTS, max_rounds=3,
    ),
    _make_fault_scenario(
        "full", "one server is out of memory", AIODLOCK_QUORUM_CLIENTS, max_rounds=3,
    ),
    _make_fault_scenario(
        "password", "one server requires a password", AIODLOCK_QUORUM_CLIENTS, max_rounds=3,
    ),
    _make_fault_scenario(
        "slow", "one server has 20 ms of latency", AIODLOCK_QUORUM_CLIENTS, max_rounds=3,
    ),
)  # fmt: skip


def select_scenarios(
    patterns: Iterable[str], scenarios: Sequence[Scenario] = SCENARIOS
) -> tuple[Scenario, ...]:
    """Return the scenarios that match any of `patterns`.

    A pattern is a full name such as "cycle-10", or the part before a dash such as "cycle".

    Raises:
        ValueError: A pattern matches no scenario.
    """
    wanted = tuple(patterns)
    for pattern in wanted:
        if not any(_matches_pattern(scenario, pattern) for scenario in scenarios):
            names = ", ".join(scenario.name for scenario in scenarios)
            raise ValueError(f"Unknown scenario {pattern!r}; choose from {names}")
    return tuple(
        scenario
        for scenario in scenarios
        if any(_matches_pattern(scenario, pattern) for pattern in wanted)
    )


def _matches_pattern(scenario: Scenario, pattern: str) -> bool:
    return scenario.name == pattern or scenario.name.startswith(f"{pattern}-")
