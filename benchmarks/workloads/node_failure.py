"""Workload in which one server of a quorum fails while tasks acquire and release locks."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

from ..adapters import LockAdapter, LockHandle, WorkerConfig
from ..harness.worker_process import ParentChannel
from .concurrency import TaskPool

DRAIN_TIMEOUT_S = 5.0
HEALTHY_FRACTION = 0.4
"""Length of the healthy phase, as a fraction of the measurement window."""


async def run_node_failure(
    adapter: LockAdapter, config: WorkerConfig, channel: ParentChannel
) -> dict[str, Any]:
    """Run the same cycles over the same connections, before and during the fault."""
    handles = [
        adapter.create_handle(f"own-{config.worker}-{number}", config.ttl_s)
        for number in range(config.tasks)
    ]
    await _MeasurementPhase(adapter, handles).run(config.warm_up_s)
    healthy = _MeasurementPhase(adapter, handles)
    await healthy.run(config.window_s * HEALTHY_FRACTION)
    await channel.signal_ready()
    faulty = _MeasurementPhase(adapter, handles)
    await faulty.run(config.window_s)
    await channel.signal_done()
    return {
        "healthy": healthy.to_dict(),
        "faulty": faulty.to_dict(),
        "errors": dict(faulty.pool.errors),
    }


@dataclass
class _MeasurementPhase:
    adapter: LockAdapter
    handles: list[LockHandle]
    cycles: int = 0
    longest_ns: int = 0
    seconds: float = 0.0
    cpu_s: float = 0.0
    pool: TaskPool = field(init=False)

    async def run(self, window_s: float) -> None:
        """Run until all tasks finish or the drain timeout expires."""
        self.pool = TaskPool(self.adapter)
        start_ns, start_cpu_s = time.monotonic_ns(), time.process_time()
        self._end_ns = start_ns + int(window_s * 1e9)
        self._requested_ns: list[int | None] = [None] * len(self.handles)
        coroutines = [self._run_task(index, handle) for index, handle in enumerate(self.handles)]
        await self.pool.run(coroutines, window_s + DRAIN_TIMEOUT_S)
        now_ns = time.monotonic_ns()
        self.seconds = (now_ns - start_ns) / 1e9
        self.cpu_s = time.process_time() - start_cpu_s
        hung_ns = [
            now_ns - requested_ns for requested_ns in self._requested_ns if requested_ns is not None
        ]
        self.longest_ns = max([self.longest_ns, *hung_ns])

    def to_dict(self) -> dict[str, float]:
        return {
            "cycles": self.cycles,
            "seconds": self.seconds,
            "cpu_s": self.cpu_s,
            "longest_ms": self.longest_ns / 1e6,
        }

    async def _run_task(self, index: int, handle: LockHandle) -> None:
        acquire, release = handle
        now_ns = time.monotonic_ns
        requested_ns = now_ns()
        # Complete at least one cycle, as the uncontended workload does.
        while requested_ns < self._end_ns or not self.cycles:
            self._requested_ns[index] = requested_ns
            try:
                await release(await acquire())
            except Exception as error:
                await self.pool.record_error(error)
            else:
                self.cycles += 1
            ended_ns = now_ns()
            self.longest_ns = max(self.longest_ns, ended_ns - requested_ns)
            requested_ns = ended_ns
        self._requested_ns[index] = None
