"""The results in one table: a line for each library, the figures that a visitor asks for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from ._tables import format_number, format_table
from .adapters import CLIENTS
from .harness.results import BenchmarkResults, MetricSummary

OVERVIEW_COLUMNS: Final = (
    ("cycle-1", "client_cpu_us", "your CPU for one lock and release, µs"),
    ("cycle-1", "server_cpu_us", "the server's CPU for it, µs"),
    ("cycle-100", "cycles_per_s", "locks/s, 100 tasks, 100 names"),
    ("handoff-100", "handoff_median_ms", "from one holder to the next, ms"),
    ("handoff-100", "longest_wait_ms", "longest wait of 100, ms"),
    ("handoff-100", "connections", "connections for 100 waiters"),
    ("idle-100", "sent_per_s", "requests/s of a waiter"),
)
"""Row of the results, figure, and its heading."""
LIBRARIES: Final = (
    *("aiodlock", "redis-py", "fifo", "python-redis-lock", "pottery", "coredis"),
    *("redis-lock-py", "node-redlock"),
)
LARGE_POOL_VARIANTS: Final = {"redis-py": "redis-py-pool"}
"""Who stands in where the default connection pool is too small for the row."""


def render_overview(results: BenchmarkResults) -> str:
    """The medians."""
    header = ("", *(heading for _, _, heading in OVERVIEW_COLUMNS))
    return format_table(header, _format_overview_rows(results))


def get_measured_libraries(results: BenchmarkResults) -> list[str]:
    """Those that have any figure here."""
    return [
        client
        for client in LIBRARIES
        if any(
            get_summary(results, scenario, client, metric)
            for scenario, metric, _ in OVERVIEW_COLUMNS
        )
    ]


def get_summary(
    results: BenchmarkResults, scenario: str, client: str, metric: str
) -> MetricSummary | None:
    """What was measured of *client*, or of the same with a larger pool."""
    variant = LARGE_POOL_VARIANTS.get(client, client)
    return results.summarize(scenario, client, metric) or results.summarize(
        scenario, variant, metric
    )


def get_library_label(client: str) -> str:
    """The library, without the manner in which the benchmarks use it."""
    return CLIENTS[client].label.partition(",")[0]


def _format_overview_rows(results: BenchmarkResults) -> Iterator[Sequence[str]]:
    for client in get_measured_libraries(results):
        summaries = (
            get_summary(results, scenario, client, metric)
            for scenario, metric, _ in OVERVIEW_COLUMNS
        )
        yield (
            get_library_label(client),
            *(format_number(summary.median) if summary else "" for summary in summaries),
        )
