"""The workloads that a worker process can run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from ..adapters import LockAdapter, WorkerConfig
from ..harness.worker_process import ParentChannel
from .contended import run_contended
from .held_leases import run_client_memory, run_held_leases, run_lock_memory
from .idle_waiters import run_idle_waiters, run_queue_memory
from .node_failure import run_node_failure
from .scaling import run_burst, run_distinct_names, run_many_contended
from .uncontended import run_uncontended

WORKLOADS: Final[
    dict[str, Callable[[LockAdapter, WorkerConfig, ParentChannel], Awaitable[dict[str, Any]]]]
] = {
    "uncontended": run_uncontended,
    "contended": run_contended,
    "node_failure": run_node_failure,
    "idle_waiters": run_idle_waiters,
    "queue_memory": run_queue_memory,
    "held_leases": run_held_leases,
    "lock_memory": run_lock_memory,
    "client_memory": run_client_memory,
    "burst": run_burst,
    "bystander_one": partial(run_burst, has_bystander=True),
    "bystander_distinct": partial(run_burst, has_bystander=True, is_distinct=True),
    "distinct_names": run_distinct_names,
    "many_contended": run_many_contended,
}
