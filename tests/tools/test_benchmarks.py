"""Smoke tests for the benchmarks and their detection of overlapping holders."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest

from benchmarks.harness import metrics
from benchmarks.harness.metrics import HoldInterval
from benchmarks.harness.results import BenchmarkResults
from benchmarks.harness.runner import BenchmarkPlan, measure_scenario, run_benchmarks
from benchmarks.report.markdown import render_report
from benchmarks.scenarios import Scenario

pytestmark = pytest.mark.deep


def make_interval(task_id: str, acquired_ms: int, released_ms: int) -> HoldInterval:
    return HoldInterval(task_id, 0, acquired_ms * 1_000_000, released_ms * 1_000_000)


@pytest.mark.parametrize(
    ("intervals", "overlaps"),
    [
        ([make_interval("b", 10, 20), make_interval("a", 0, 10), make_interval("c", 21, 22)], 0),
        ([make_interval("a", 0, 10), make_interval("b", 9, 12)], 1),
        ([make_interval("a", 0, 100), make_interval("b", 1, 2), make_interval("c", 50, 51)], 2),
    ],
)
def test_count_overlaps(intervals: list[HoldInterval], overlaps: int) -> None:
    """Adjacent intervals do not overlap, but an interval nested in a longer one does."""
    assert metrics.count_overlaps(intervals) == overlaps


SHORT_SCENARIO = Scenario("handoff-2", "", "contended", 2, ("aiodlock", "redis-py"), window_s=0.3)


async def test_short_run_saves_valid_results(tmp_path: Path) -> None:
    progress: list[str] = []
    file = tmp_path / "results.json"
    await run_benchmarks(
        BenchmarkPlan(scenarios=[SHORT_SCENARIO], rounds=1),
        progress.append,
        lambda results: results.save(file),
    )
    loaded = BenchmarkResults.load(file)
    assert sorted(run.client for run in loaded.runs) == ["aiodlock", "redis-py"]
    for run in loaded.runs:
        values = run.metrics
        assert (run.failure, values["errors"], values["overlaps"]) == ("", 0, 0)
        assert values["client_cpu_us"] > 0 <= values["server_cpu_us"]
        assert 0 < values["jain"] <= 1
        assert 1 <= values["evalsha"] <= values["sent"] <= values["calls"]
    saved = json.loads(file.read_text())
    expected_keys = {"date", "commit", "machine", "python", "packages", "skipped", "server", "gc"}
    assert expected_keys <= set(saved["environment"])
    assert saved["parameters"]["scenarios"]["handoff-2"]["window_s"] == 0.3
    assert len(progress) == 2
    assert "aiodlock, acquire and release" in render_report(loaded)


async def test_run_without_a_lock_shows_overlaps() -> None:
    """Control experiment: the overlap check must fail when there is no lock."""
    scenario = dataclasses.replace(SHORT_SCENARIO, clients=("none",))
    measurement = await measure_scenario(scenario, "none", window_s=0.1, warm_up_s=0.0)
    assert measurement.metrics["overlaps"] > 10
