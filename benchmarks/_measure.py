"""One client at one kind of work, once: the figures of one run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

from aiodlock.testing import LockServer, lock_server

from ._orders import WorkerConfig
from ._stage import DONE, END, GO, READY
from .adapters import CLIENTS
from .harness.faults import ServerFault, prepare_fault
from .harness.metrics import Measurement, RawMeasurement, compute_metrics
from .harness.server_stats import ServerMonitor
from .harness.worker_process import WorkerProcess
from .scenarios import Scenario

READY_TIMEOUT_S = 45.0
DONE_TIMEOUT_S = 30.0
RESULT_TIMEOUT_S = 15.0
SERVER_OPTIONS = ("--maxclients", "12000")


async def measure_scenario(
    scenario: Scenario, client: str, *, window_s: float, warm_up_s: float
) -> Measurement:
    """One run, on servers of its own.

    Raises:
        Failed: There are no figures; the message says why.
    """
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(_start_servers(scenario))
        fault = await stack.enter_async_context(prepare_fault(servers[-1], scenario.fault))
        ports = (*(server.port for server in servers[:-1]), fault.port)
        # The one in trouble may not answer us, either.
        monitored = servers[:-1] if scenario.fault else servers
        monitors = [await stack.enter_async_context(ServerMonitor(item.port)) for item in monitored]
        config = WorkerConfig(
            client=client, workload=scenario.workload, ports=ports, tasks=scenario.tasks, window_s=window_s,
            warm_up_s=warm_up_s, ttl_s=scenario.ttl_s,
        )  # fmt: skip
        configs = [replace(config, worker=index) for index in range(scenario.processes)]
        workers = [await stack.enter_async_context(WorkerProcess(item)) for item in configs]
        raw = await _run_workers(workers, monitors, fault, scenario, client, window_s)
    return compute_metrics(raw)


async def get_server_version() -> str:
    """Of the server that is measured with."""
    async with lock_server() as server, ServerMonitor(server.port) as monitor:
        return await monitor.get_version()


@asynccontextmanager
async def _start_servers(scenario: Scenario) -> AsyncIterator[Sequence[LockServer]]:
    if scenario.cluster_nodes > 1:
        from tests.support.servers.redis import start_cluster

        async with start_cluster() as topology:
            yield topology.nodes
        return
    async with AsyncExitStack() as stack:
        servers = [lock_server(*SERVER_OPTIONS) for _ in range(scenario.quorum_size or 1)]
        yield [await stack.enter_async_context(server) for server in servers]


async def _run_workers(
    workers: Sequence[WorkerProcess],
    monitors: Sequence[ServerMonitor],
    fault: ServerFault,
    scenario: Scenario,
    client: str,
    window_s: float,
) -> RawMeasurement:
    """Let all begin at once; look at the servers before, midway, and after."""
    measure_keys = scenario.workload in ("names", "queue")
    for worker in workers:
        await worker.expect(READY, READY_TIMEOUT_S)
    before = [await monitor.take_snapshot(measure_keys=measure_keys) for monitor in monitors]
    async with fault:
        for worker in workers:
            worker.send(GO)
        await asyncio.sleep(window_s / 2)
        midway_connections = max([await monitor.count_connections() for monitor in monitors])
        deadline = time.monotonic() + window_s / 2 + DONE_TIMEOUT_S
        for worker in workers:
            await worker.expect(DONE, deadline - time.monotonic())
    after = [await monitor.take_snapshot(measure_keys=measure_keys) for monitor in monitors]
    for worker in workers:
        worker.send(END)
    reports = [await worker.read_result(RESULT_TIMEOUT_S) for worker in workers]
    snapshots = list(zip(before, after, strict=True))
    return RawMeasurement(scenario, CLIENTS[client].profile, snapshots, midway_connections, reports)
