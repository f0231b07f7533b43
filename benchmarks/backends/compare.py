"""Measures a store other than Redis beside the locks that its users have today.

How to think about it: a *contender* connects one client, which gives locks by name. In each round
every contender does every work, one right after the other, so that all meet the same machine. What
counts is the ratio within a round. All clients share this process, and its event loop.

Each store has a program, `python -m benchmarks.on_<store>`, that starts its server and calls
`compare({"aiodlock": ours(url), "theirs": ...})`.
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

from .._tables import number, table
from ..harness.results import ratios

Locks: TypeAlias = Callable[[str], AbstractAsyncContextManager[object]]
"""One client: `async with locks(name)` waits for that lock, and holds it. Many tasks share it."""
Contender: TypeAlias = Callable[[], AbstractAsyncContextManager[Locks]]

_CYCLES: Final = 200
_HAND_OFFS: Final = 20
# Not every lock tells who waits. So each waiter gets this time to take its place.
_QUEUE_S: Final = 0.02


def ours(url: str) -> Contender:
    """A `LockClient` with its defaults."""

    @asynccontextmanager
    async def connect() -> AsyncIterator[Locks]:
        async with LockClient.from_url(url) as locks:
            yield locks.lock

    return connect


def compare(contenders: Mapping[str, Contender], *, waiters: int = 100) -> None:
    """Print a table; the ratios are to the first contender."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--waiters", type=int, default=waiters)
    args = parser.parse_args()
    times_ms = asyncio.run(_measure(contenders, args.rounds, args.waiters))
    first = next(iter(contenders))
    rows = [
        (work, who, _spread(by_round.values()), _spread(ratios(by_round, of_all[first])))
        for work, of_all in times_ms.items()
        for who, by_round in of_all.items()
    ]
    sys.stdout.write(
        f"{table(('work', 'lock', 'ms', f'times {first}'), rows)}\n\n"
        f"Median (least to most) of {args.rounds} rounds; "
        f"load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.\n"
    )


async def _measure(
    contenders: Mapping[str, Contender], rounds: int, waiters: int
) -> dict[str, dict[str, dict[int, float]]]:
    """Milliseconds by work, contender and round."""
    works: dict[str, Callable[[Locks, Locks], Awaitable[float]]] = {
        "a cycle": _cycle,
        "a hand-off": _hand_off,
        f"{waiters} waiters, until the last holds": partial(_queue, waiters=waiters),
    }
    times_ms: dict[str, dict[str, dict[int, float]]] = defaultdict(lambda: defaultdict(dict))
    for turn in range(-1, rounds):  # The first one only warms the server up.
        for label, work in works.items():
            for who in list(contenders)[:: -1 if turn % 2 else 1]:
                async with contenders[who]() as one, contenders[who]() as other:
                    await _queue(one, other, waiters=1)  # Both have their connections now.
                    took_s = await work(one, other)
                if turn >= 0:
                    times_ms[label][who][turn] = took_s * 1000
    return times_ms


async def _cycle(one: Locks, other: Locks) -> float:  # noqa: ARG001
    """Seconds to take a free lock and give it back."""
    times_s = []
    for _ in range(_CYCLES):
        began_at = time.perf_counter()
        async with one("bench"):
            pass
        times_s.append(time.perf_counter() - began_at)
    return statistics.median(times_s)


async def _hand_off(one: Locks, other: Locks) -> float:
    return statistics.median([await _queue(one, other, waiters=1) for _ in range(_HAND_OFFS)])


async def _queue(one: Locks, other: Locks, *, waiters: int) -> float:
    """Seconds from a release until the last waiter holds; they are of the two clients in turn."""
    entered_at: list[float] = []

    async def wait(locks: Locks) -> None:
        async with locks("bench"):
            entered_at.append(time.perf_counter())

    async with asyncio.TaskGroup() as tasks, one("bench"):
        for place in range(waiters):
            tasks.create_task(wait(one if place % 2 else other))
            await asyncio.sleep(_QUEUE_S)
        assert not entered_at, "two held the lock at once"
        released_at = time.perf_counter()
    return entered_at[-1] - released_at


def _spread(values: Collection[float]) -> str:
    return f"{number(statistics.median(values))} ({number(min(values))} to {number(max(values))})"
