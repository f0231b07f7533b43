"""The file of results: who measured what, with every raw run."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Self

SIGNIFICANT_DIGITS = 4


@dataclass(frozen=True)
class RunResult:
    """One client in one row in one round.

    Attributes:
        figures: By name, with the unit last; empty where it failed.
        errors: How often each type of exception was seen.
        failed: Why there are no figures.
    """

    row: str
    client: str
    round: int
    figures: dict[str, float] = field(default_factory=dict)
    errors: dict[str, int] = field(default_factory=dict)
    failed: str = ""


class MetricSummary(NamedTuple):
    """Of the rounds: the median, the lowest, the highest."""

    median: float
    low: float
    high: float

    @classmethod
    def from_values(cls, values: list[float]) -> Self | None:
        """None of nothing."""
        if not values:
            return None
        return cls(statistics.median(values), min(values), max(values))


@dataclass(frozen=True)
class BenchmarkResults:
    """All runs of one measurement, and what is to be known about them."""

    about: dict[str, Any]
    parameters: dict[str, Any]
    absent: dict[str, dict[str, str]]
    runs: list[RunResult]

    @property
    def rounds(self) -> int:
        """How many were begun."""
        return max((run.round for run in self.runs), default=0)

    def get_values(self, scenario: str, client: str, metric: str) -> dict[int, float]:
        """By round."""
        return {
            run.round: run.figures[metric]
            for run in self.runs
            if (run.row, run.client) == (scenario, client) and metric in run.figures
        }

    def summarize(self, scenario: str, client: str, metric: str) -> MetricSummary | None:
        return MetricSummary.from_values(list(self.get_values(scenario, client, metric).values()))

    def get_best_values(
        self,
        scenario: str,
        clients: Iterable[str],
        metric: str,
        pick_best: Callable[[list[float]], float],
    ) -> dict[int, float]:
        """By round, the figure of that one of *clients* who was best in it."""
        by_round: dict[int, list[float]] = {}
        for client in clients:
            for round_number, value in self.get_values(scenario, client, metric).items():
                by_round.setdefault(round_number, []).append(value)
        return {round_number: pick_best(values) for round_number, values in by_round.items()}

    def iter_scenarios(self) -> Iterator[str]:
        """Those measured, in order."""
        yield from dict.fromkeys(run.row for run in self.runs)

    def save(self, path: Path) -> None:
        """As JSON, one run a line."""
        header = {"about": self.about, "parameters": self.parameters, "absent": self.absent}
        lines = ",\n".join(json.dumps(_serialize_run(run)) for run in self.runs)
        text = json.dumps(header, indent=1)[:-2]
        path.write_text(f'{text},\n "runs": [\n{lines}\n]}}\n')

    @classmethod
    def load(cls, path: Path) -> Self:
        fields = json.loads(path.read_text())
        return cls(**{**fields, "runs": [RunResult(**run) for run in fields["runs"]]})


def compute_ratios(numerator: Mapping[int, float], denominator: Mapping[int, float]) -> list[float]:
    """Of one to another, by round; a round that one of the two has not is left out."""
    common_rounds = sorted(numerator.keys() & denominator.keys())
    return [
        numerator[round_number] / denominator[round_number]
        for round_number in common_rounds
        if denominator[round_number]
    ]


def _serialize_run(run: RunResult) -> dict[str, Any]:
    """Digits that do not repeat anyway are not written down."""
    metrics = {name: _round_significant(value) for name, value in run.figures.items()}
    return {**asdict(run), "figures": metrics}


def _round_significant(value: float) -> float:
    if value == int(value):
        return int(value)
    return float(f"{value:.{SIGNIFICANT_DIGITS}g}")
