"""The workloads that a worker process can run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from ..adapters import LockAdapter
from ..harness.worker_process import ParentChannel, WorkerConfig
from .contended import run_contended
from .held_leases import run_client_memory, run_held_leases, run_lock_memory
from .idle_waiters import run_idle_waiters, run_queue_memory
from .node_failure import run_node_failure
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
}
