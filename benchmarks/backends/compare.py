"""Compare aiodlock with the locks commonly used on a backend other than Redis.

In each round, all clients run each workload back to back so that they see the same machine load.
The ratios within a round are therefore more reliable than the absolute times. All clients share
one process and event loop.

Each backend has a script, `python -m benchmarks.backends.<name>`, that starts a server and calls
`compare_clients`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Final, TypeAlias

from aiodlock import LockClient

from ..harness.results import compute_ratios
from ..report.markdown import format_number, format_table

LockFactory: TypeAlias = Callable[[str], AbstractAsyncContextManager[object]]
"""A client shared by many tasks. `async with locks(name)` waits for the lock and holds it."""
ClientFactory: TypeAlias = Callable[[], AbstractAsyncContextManager[LockFactory]]

_CYCLES: Final = 200
_HANDOFFS: Final = 20
# Not every lock exposes its waiters, so allow each waiter this long to join the queue.
_ENQUEUE_DELAY_S: Final = 0.02


def make_aiodlock_factory(url: str) -> ClientFactory:
    """Return a factory for a `LockClient` with default options."""

    @asynccontextmanager
    async def connect() -> AsyncIterator[LockFactory]:
        async with LockClient.from_url(url) as locks:
            yield locks.lock

    return connect


def compare_clients(factories: Mapping[str, ClientFactory], *, waiters: int = 100) -> None:
    """Measure the clients and print a table, with ratios relative to the first client."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=7, help="number of rounds")
    parser.add_argument("--waiters", type=int, default=waiters, help="length of the queue")
    args = parser.parse_args()
    times_ms = asyncio.run(_measure_all(factories, args.rounds, args.waiters))
    first = next(iter(factories))
    rows = [
        (
            workload,
            client,
            _format_median_and_range(by_round.values()),
            _format_median_and_range(compute_ratios(by_round, by_client[first])),
        )
        for workload, by_client in times_ms.items()
        for client, by_round in by_client.items()
    ]
    sys.stdout.write(
        f"{format_table(('Workload', 'Lock', 'ms', f'Relative to {first}'), rows)}\n\n"
        f"Median (min to max) of {args.rounds} rounds; "
        f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.\n"
    )


async def _measure_all(
    factories: Mapping[str, ClientFactory], rounds: int, waiters: int
) -> dict[str, dict[str, dict[int, float]]]:
    """Return the times in milliseconds by workload, client and round."""
    workloads: dict[str, Callable[[LockFactory, LockFactory], Awaitable[float]]] = {
        "acquire and release": _measure_cycle,
        "hand-off": _measure_handoff,
        f"drain a queue of {waiters} waiters": partial(_measure_queue, waiters=waiters),
    }
    times_ms: dict[str, dict[str, dict[int, float]]] = defaultdict(lambda: defaultdict(dict))
    for round_number in range(-1, rounds):  # Round -1 only warms up the server.
        for label, workload in workloads.items():
            for client in list(factories)[:: -1 if round_number % 2 else 1]:
                async with (
                    factories[client]() as first_client,
                    factories[client]() as second_client,
                ):
                    # Open the connections of both clients before measuring.
                    await _measure_queue(first_client, second_client, waiters=1)
                    elapsed_s = await workload(first_client, second_client)
                if round_number >= 0:
                    times_ms[label][client][round_number] = elapsed_s * 1000
    return times_ms


async def _measure_cycle(first_client: LockFactory, second_client: LockFactory) -> float:  # noqa: ARG001
    """Return the median time in seconds to acquire and release a free lock."""
    times_s = []
    for _ in range(_CYCLES):
        started_at = time.perf_counter()
        async with first_client("bench"):
            pass
        times_s.append(time.perf_counter() - started_at)
    return statistics.median(times_s)


async def _measure_handoff(first_client: LockFactory, second_client: LockFactory) -> float:
    return statistics.median(
        [await _measure_queue(first_client, second_client, waiters=1) for _ in range(_HANDOFFS)]
    )


async def _measure_queue(
    first_client: LockFactory, second_client: LockFactory, *, waiters: int
) -> float:
    """Return the seconds from a release until the last waiter acquires the lock.

    The waiters alternate between the two clients.
    """
    acquired_at: list[float] = []

    async def wait(locks: LockFactory) -> None:
        async with locks("bench"):
            acquired_at.append(time.perf_counter())

    async with asyncio.TaskGroup() as tasks, first_client("bench"):
        for index in range(waiters):
            tasks.create_task(wait(first_client if index % 2 else second_client))
            await asyncio.sleep(_ENQUEUE_DELAY_S)
        assert not acquired_at, "A waiter acquired the lock while it was held"
        released_at = time.perf_counter()
    return acquired_at[-1] - released_at


def _format_median_and_range(values: Collection[float]) -> str:
    median, low, high = map(format_number, (statistics.median(values), min(values), max(values)))
    return f"{median} ({low} to {high})"
