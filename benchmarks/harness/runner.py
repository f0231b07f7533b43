"""All rows, in interleaved rounds: every client, then every client in another order."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from .._measure import get_server_version, measure_scenario
from ..adapters import CLIENTS, isolated_install
from ..scenarios import QUICK_WARM_UP_S, WARM_UP_S, Scenario
from . import environment
from .results import BenchmarkResults, RunResult
from .worker_process import WorkerError

ProgressCallback = Callable[[str], None]
SkipReasons = dict[str, dict[str, str]]
QUICK_TIME_LIMIT_S: Final = 165.0
"""No step begins later: with one that hangs it still ends within four minutes."""
TIME_LIMIT_MESSAGE: Final = f"left out, since --quick begins nothing after {QUICK_TIME_LIMIT_S:g} s"


@dataclass(frozen=True)
class BenchmarkPlan:
    """What to measure, how often."""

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
        """For the file of results."""
        return {
            "rounds": self.rounds,
            "quick": self.is_quick,
            "warm_up_s": self.warm_up_s,
            "rows": {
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
    """Install what cannot live in the environment, where it is not there yet."""
    for install in isolated_install.ISOLATED_INSTALLS:
        progress(f"looking for {install.name}")
        install.ensure_installed()


async def run_benchmarks(
    plan: BenchmarkPlan,
    progress: ProgressCallback,
    checkpoint: Callable[[BenchmarkResults], None] = lambda _: None,
) -> BenchmarkResults:
    """Measure all; a client that fails is named in the results, and the others go on.

    *checkpoint* is given what there is after each round, for a long run may be broken off.
    """
    skipped = find_skip_reasons(plan)
    environment_info = {**environment.describe_environment(), "server": await get_server_version()}
    results = BenchmarkResults(environment_info, plan.to_dict(), skipped, [])
    steps = list(iter_steps(plan, skipped))
    start_s = time.monotonic()
    for number, (round_number, scenario, client) in enumerate(steps, 1):
        elapsed_s = time.monotonic() - start_s
        if plan.is_quick and elapsed_s > QUICK_TIME_LIMIT_S:
            result = RunResult(scenario.name, client, round_number, failed=TIME_LIMIT_MESSAGE)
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
    """By row and client, why it is not measured there."""
    reasons: SkipReasons = {}
    for scenario in plan.scenarios:
        for client in plan.get_clients(scenario):
            spec = CLIENTS[client]
            reason = spec.get_skip_reason() or spec.unsupported.get(scenario.workload)
            if reason:
                reasons.setdefault(scenario.name, {})[client] = reason
    return reasons


def iter_steps(plan: BenchmarkPlan, skipped: SkipReasons) -> Iterator[tuple[int, Scenario, str]]:
    """Round, row, client, in the order of measuring; the orders can be had again."""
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
        return RunResult(scenario.name, client, round_number, failed=str(failure))
    except Exception as error:  # A server that breaks down under one must not end the others.
        return RunResult(scenario.name, client, round_number, failed=repr(error))
    return RunResult(scenario.name, client, round_number, measurement.metrics, measurement.errors)


PROGRESS_METRICS = (
    *("handoff_median_ms", "cycles_per_s", "cycle_ms", "client_cpu_us", "client_cpu_s_per_s"),
    *("sent_per_s", "traced_kb", "server_bytes", "cycle_ratio", "longest_ms", "lost", "overlaps"),
)


def format_progress(run: RunResult) -> str:
    """One run in a few words."""
    if run.failed:
        return f"failed: {run.failed}"
    metrics = [
        f"{name} {run.figures[name]:.4g}" for name in PROGRESS_METRICS if name in run.figures
    ]
    errors = [f"{name} x{count}" for name, count in run.errors.items()]
    return ", ".join(metrics + errors)
