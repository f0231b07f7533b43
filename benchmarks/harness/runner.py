"""Run scenarios in rounds. Each round measures every client once, in a shuffled order."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

from aiodlock.testing import LockServer, lock_server, postgres_server

from ..adapters import CLIENTS, WorkerConfig, isolated_install
from ..scenarios import QUICK_WARM_UP_S, WARM_UP_S, Scenario
from . import environment
from .faults import ServerFault, prepare_fault
from .metrics import Measurement, RawMeasurement, compute_metrics
from .results import BenchmarkResults, RunResult
from .server_stats import ServerMonitor
from .worker_process import DONE, END, GO, READY, WorkerError, WorkerProcess

READY_TIMEOUT_S = 45.0
DONE_TIMEOUT_S = 15.0
RESULT_TIMEOUT_S = 15.0
SERVER_OPTIONS = ("--maxclients", "12000")
PROGRESS_METRICS = (
    *("handoff_median_ms", "cycles_per_s", "cycle_ms", "client_cpu_us", "client_cpu_s_per_s"),
    *("sent_per_s", "traced_kb", "server_bytes", "cycle_ratio", "longest_ms", "lost", "overlaps"),
    *("unserved", "server_mb", "node_cpu_us"),
)
QUICK_TIME_LIMIT_S: Final = 165.0
"""No run starts after this time, so `--quick` ends within four minutes even if a run hangs."""
TIME_LIMIT_MESSAGE: Final = f"skipped: --quick reached its {QUICK_TIME_LIMIT_S:g} s time limit"

ProgressCallback = Callable[[str], None]
SkipReasons = dict[str, dict[str, str]]


async def measure_scenario(
    scenario: Scenario, client: str, *, window_s: float, warm_up_s: float
) -> Measurement:
    """Measure one client in one scenario, on newly started servers.

    Raises:
        WorkerError: A worker exited early, timed out or sent an unexpected message.
    """
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(_start_servers(scenario))
        fault = await stack.enter_async_context(prepare_fault(servers[-1], scenario.fault))
        ports = (*(server.port for server in servers[:-1]), fault.port)
        # The faulty server may not respond to the monitor either.
        monitored = servers[:-1] if scenario.fault else servers
        is_redis = scenario.backend == "redis"
        monitors = [
            await stack.enter_async_context(ServerMonitor(item.port))
            for item in monitored
            if is_redis
        ]
        config = WorkerConfig(
            client=client,
            workload=scenario.workload,
            ports=ports,
            tasks=scenario.tasks,
            window_s=window_s,
            warm_up_s=warm_up_s,
            ttl_s=scenario.ttl_s,
            time_limit_s=scenario.time_limit_s,
            backend_url="" if is_redis else servers[0].url,
        )
        configs = [replace(config, worker=index) for index in range(scenario.processes)]
        workers = [await stack.enter_async_context(WorkerProcess(item)) for item in configs]
        raw = await _run_workers(workers, monitors, fault, scenario, client, window_s)
    return compute_metrics(raw)


async def get_server_version() -> str:
    """Return the name and version of the server that the benchmarks use."""
    async with lock_server() as server, ServerMonitor(server.port) as monitor:
        return await monitor.get_version()


@asynccontextmanager
async def _start_servers(scenario: Scenario) -> AsyncIterator[Sequence[LockServer]]:
    if scenario.cluster_nodes > 1:
        from tests.support.servers.redis import start_cluster

        # Use the default node timeout. With the tests' short one, the nodes exchange more pings.
        options = ("--cluster-node-timeout", "15000", *scenario.server_options)
        async with start_cluster(*options, primaries=scenario.cluster_nodes) as topology:
            yield topology.nodes
        return
    async with AsyncExitStack() as stack:
        servers = [_create_server(scenario) for _ in range(scenario.quorum_size or 1)]
        yield [await stack.enter_async_context(server) for server in servers]


def _create_server(scenario: Scenario) -> LockServer:
    if scenario.backend == "redis":
        return lock_server(*SERVER_OPTIONS, *scenario.server_options)
    from tests.support.servers.etcd import EtcdServer
    from tests.support.servers.zookeeper import ZooKeeperServer

    factories: dict[str, Callable[[], LockServer]] = {
        "postgres": postgres_server,
        "etcd": EtcdServer,
        "zookeeper": ZooKeeperServer,
    }
    return factories[scenario.backend]()


async def _run_workers(
    workers: Sequence[WorkerProcess],
    monitors: Sequence[ServerMonitor],
    fault: ServerFault,
    scenario: Scenario,
    client: str,
    window_s: float,
) -> RawMeasurement:
    """Start all workers together, and sample the servers before, during and after the window."""
    measure_keys = scenario.workload in ("lock_memory", "queue_memory")
    for worker in workers:
        await worker.expect(READY, READY_TIMEOUT_S)
    before = [await monitor.take_snapshot(measure_keys=measure_keys) for monitor in monitors]
    async with fault:
        for worker in workers:
            worker.send(GO)
        await asyncio.sleep(window_s / 2)
        midway_connections = max(
            [await monitor.count_connections() for monitor in monitors], default=0
        )
        deadline = time.monotonic() + window_s / 2 + scenario.time_limit_s + DONE_TIMEOUT_S
        for worker in workers:
            await worker.expect(DONE, deadline - time.monotonic())
    after = [await monitor.take_snapshot(measure_keys=measure_keys) for monitor in monitors]
    for worker in workers:
        worker.send(END)
    reports = [await worker.read_result(RESULT_TIMEOUT_S) for worker in workers]
    snapshots = list(zip(before, after, strict=True))
    return RawMeasurement(scenario, CLIENTS[client].profile, snapshots, midway_connections, reports)


@dataclass(frozen=True)
class BenchmarkPlan:
    """The scenarios and clients to measure, and the number of rounds."""

    scenarios: Sequence[Scenario]
    rounds: int
    is_quick: bool = False
    client_filter: frozenset[str] | None = None

    def get_clients(self, scenario: Scenario) -> tuple[str, ...]:
        names = scenario.quick_clients if self.is_quick else scenario.clients
        return tuple(
            name for name in names if self.client_filter is None or name in self.client_filter
        )

    def get_window_s(self, scenario: Scenario) -> float:
        return scenario.quick_window_s if self.is_quick else scenario.window_s

    @property
    def warm_up_s(self) -> float:
        return QUICK_WARM_UP_S if self.is_quick else WARM_UP_S

    def to_dict(self) -> dict[str, Any]:
        """Return the parameters to store in the results file."""
        return {
            "rounds": self.rounds,
            "quick": self.is_quick,
            "warm_up_s": self.warm_up_s,
            "scenarios": {
                scenario.name: {
                    "title": scenario.title,
                    "tasks": scenario.tasks,
                    "processes": scenario.processes,
                    "quorum": scenario.quorum_size,
                    "ttl_s": scenario.ttl_s,
                    "window_s": self.get_window_s(scenario),
                }
                for scenario in self.scenarios
            },
        }


def install_isolated_peers(progress: ProgressCallback) -> None:
    """Install any missing libraries that cannot share the main environment."""
    for install in isolated_install.ISOLATED_INSTALLS:
        progress(f"Checking the installation of {install.name}")
        install.ensure_installed()


async def run_benchmarks(
    plan: BenchmarkPlan,
    progress: ProgressCallback,
    checkpoint: Callable[[BenchmarkResults], None] = lambda _: None,
) -> BenchmarkResults:
    """Run the plan. If a client fails, record the failure and continue with the others.

    `checkpoint` receives the results so far after each round, so that an interrupted session keeps
    its completed rounds.
    """
    skipped = find_skip_reasons(plan)
    environment_info = {**environment.describe_environment(), "server": await get_server_version()}
    results = BenchmarkResults(environment_info, plan.to_dict(), skipped, [])
    steps = list(iter_steps(plan, skipped))
    start_s = time.monotonic()
    for number, (round_number, scenario, client) in enumerate(steps, 1):
        elapsed_s = time.monotonic() - start_s
        if plan.is_quick and elapsed_s > QUICK_TIME_LIMIT_S:
            result = RunResult(scenario.name, client, round_number, failure=TIME_LIMIT_MESSAGE)
        else:
            result = await _run_step(plan, scenario, client, round_number)
        if round_number > results.rounds > 0:
            checkpoint(results)
        results.runs.append(result)
        prefix = f"[{number}/{len(steps)} {elapsed_s:.0f} s] round {round_number}/{plan.rounds}"
        progress(f"{prefix} {scenario.name} {client}: {format_progress(result)}")
    checkpoint(results)
    return results


def find_skip_reasons(plan: BenchmarkPlan) -> SkipReasons:
    """Return the reasons why clients cannot be measured, by scenario and client."""
    reasons: SkipReasons = {}
    for scenario in plan.scenarios:
        for client in plan.get_clients(scenario):
            spec = CLIENTS[client]
            reason = spec.get_skip_reason() or spec.unsupported.get(scenario.workload)
            if reason:
                reasons.setdefault(scenario.name, {})[client] = reason
    return reasons


def iter_steps(plan: BenchmarkPlan, skipped: SkipReasons) -> Iterator[tuple[int, Scenario, str]]:
    """Yield (round, scenario, client) for each run, in a shuffled but reproducible order."""
    for round_number in range(1, plan.rounds + 1):
        for scenario in (
            scenario for scenario in plan.scenarios if round_number <= scenario.max_rounds
        ):
            available = [
                name
                for name in plan.get_clients(scenario)
                if name not in skipped.get(scenario.name, {})
            ]
            shuffled = random.Random(f"{round_number} {scenario.name}").sample(
                available, len(available)
            )
            yield from ((round_number, scenario, name) for name in shuffled)


async def _run_step(
    plan: BenchmarkPlan, scenario: Scenario, client: str, round_number: int
) -> RunResult:
    try:
        measurement = await measure_scenario(
            scenario, client, window_s=plan.get_window_s(scenario), warm_up_s=plan.warm_up_s
        )
    except WorkerError as failure:
        return RunResult(scenario.name, client, round_number, failure=str(failure))
    except Exception as error:  # A server crash must not abort the remaining runs.
        return RunResult(scenario.name, client, round_number, failure=repr(error))
    return RunResult(scenario.name, client, round_number, measurement.metrics, measurement.errors)


def format_progress(run: RunResult) -> str:
    """Summarize a run in one line."""
    if run.failure:
        return f"failed: {run.failure}"
    metrics = [
        f"{name} {run.metrics[name]:.4g}" for name in PROGRESS_METRICS if name in run.metrics
    ]
    errors = [f"{name} x{count}" for name, count in run.errors.items()]
    return ", ".join(metrics + errors)
