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


def make_interval(who: str, entered: int, left: int, asked: int = 0) -> HoldInterval:
    return HoldInterval(who, asked * 1_000_000, entered * 1_000_000, left * 1_000_000)


@pytest.mark.parametrize(
    ("stays", "overlaps"),
    [
        ([make_interval("b", 10, 20), make_interval("a", 0, 10), make_interval("c", 21, 22)], 0),
        ([make_interval("a", 0, 10), make_interval("b", 9, 12)], 1),
        ([make_interval("a", 0, 100), make_interval("b", 1, 2), make_interval("c", 50, 51)], 2),
    ],
)
def test_overlaps_are_those_of_two_inside(stays: list[HoldInterval], overlaps: int) -> None:
    """Adjacent intervals do not overlap, but an interval nested in a longer one does."""
    assert metrics.count_overlaps(stays) == overlaps


SHORT_SCENARIO = Scenario("handoff-2", "", "compete", 2, ("aiodlock", "redis-py"), window_s=0.3)


async def test_short_run_yields_a_file_of_results_of_the_right_shape(tmp_path: Path) -> None:
    said: list[str] = []
    file = tmp_path / "results.json"
    await run_benchmarks(
        BenchmarkPlan(scenarios=[SHORT_SCENARIO], rounds=1),
        said.append,
        lambda results: results.save(file),
    )
    loaded = BenchmarkResults.load(file)
    assert sorted(one.client for one in loaded.runs) == ["aiodlock", "redis-py"]
    for one in loaded.runs:
        figures = one.figures
        assert (one.failed, figures["errors"], figures["overlaps"]) == ("", 0, 0)
        assert figures["client_cpu_us"] > 0 <= figures["server_cpu_us"]
        assert 0 < figures["jain"] <= 1
        assert 1 <= figures["evalsha"] <= figures["sent"] <= figures["calls"]
    head = json.loads(file.read_text())
    known = {"date", "commit", "machine", "python", "packages", "absent", "server", "gc"}
    assert known <= set(head["about"])
    assert head["parameters"]["rows"]["handoff-2"]["window_s"] == 0.3
    assert len(said) == 2
    assert "aiodlock, acquire and release" in render_report(loaded)


async def test_run_without_a_lock_shows_overlaps() -> None:
    """Control experiment: the overlap check must fail when there is no lock."""
    row = dataclasses.replace(SHORT_SCENARIO, clients=("none",))
    measured = await measure_scenario(row, "none", window_s=0.1, warm_up_s=0.0)
    assert measured.metrics["overlaps"] > 10
