"""The results in one table: a line for each library, the figures that a visitor asks for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from ._tables import number, table
from .adapters import CLIENTS
from .harness.results import Results, Summary

FIGURES: Final = (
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
LARGER: Final = {"redis-py": "redis-py-pool"}
"""Who stands in where the default connection pool is too small for the row."""


def overview(results: Results) -> str:
    """The medians."""
    head = ("", *(heading for _, _, heading in FIGURES))
    return table(head, _lines(results))


def libraries(results: Results) -> list[str]:
    """Those that have any figure here."""
    return [
        client
        for client in LIBRARIES
        if any(cell(results, row, client, figure) for row, figure, _ in FIGURES)
    ]


def cell(results: Results, row: str, client: str, figure: str) -> Summary | None:
    """What was measured of *client*, or of the same with a larger pool."""
    larger = LARGER.get(client, client)
    return results.summary(row, client, figure) or results.summary(row, larger, figure)


def label(client: str) -> str:
    """The library, without the manner in which the benchmarks use it."""
    return CLIENTS[client].label.partition(",")[0]


def _lines(results: Results) -> Iterator[Sequence[str]]:
    for client in libraries(results):
        found = (cell(results, row, client, figure) for row, figure, _ in FIGURES)
        yield (label(client), *(number(each.median) if each else "" for each in found))
