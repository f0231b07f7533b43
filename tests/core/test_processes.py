"""Many tasks in several processes on one name, with workers killed: who was inside when."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator

import pytest
from redis.asyncio import Redis

from aiodlock.testing import LockServer
from tests.support.internals import Interval, out_of_order, overlaps
from tests.support.polling import HANG_LIMIT_S, until
from tests.support.processes.contenders import KEY, Crowd, Order, permits_of
from tests.support.redis.keys import leftovers

pytestmark = pytest.mark.deep

WORKERS, TASKS = 4, 10
TTL_S = 0.5


def overlaps_of_the_living(history: list[Interval]) -> list[tuple[Interval, Interval]]:
    """Two inside at once, neither of them killed there."""
    return [both for both in overlaps(history) if not any(stay.was_killed for stay in both)]


async def strike(crowd: Crowd, workers: int, *, kills: int, grants: int) -> None:
    """Kill a holder and a random worker in turn, and let the lock recover after each kill.

    test_survivors.py checks how soon it recovers.
    """
    chosen = random.Random(7)
    await wait_for_grants(crowd, workers, grants)
    for count in range(kills):
        if count % 2:
            await crowd.kill(chosen.randrange(workers))
        else:
            await crowd.kill_a_holder()
        await wait_for_grants(crowd, workers, grants)
    assert crowd.crashed == 0


async def wait_for_grants(crowd: Crowd, workers: int, grants: int) -> None:
    """Wait for *grants* new grants, including at least one in every process."""
    since_ns = time.monotonic_ns()
    async with asyncio.timeout(HANG_LIMIT_S):
        while True:
            new = [number_of(stay) for stay in crowd.history if stay.enter_ns > since_ns]
            if len(new) >= grants and len(set(new)) == workers:
                return
            await asyncio.sleep(0.05)


async def test_forty_tasks_in_four_processes_never_overlap_while_workers_are_killed(
    server: LockServer, redis: Redis, capsys: pytest.CaptureFixture[str]
) -> None:
    """Case 069: seven kills; one inside, numbers in order."""
    order = Order(server.url, "aiodlock", tasks=TASKS, ttl=TTL_S)
    async with Crowd(order, workers=WORKERS, redis=redis) as crowd:
        await strike(crowd, WORKERS, kills=7, grants=300)
    history = crowd.history
    hits = [kill for kill in crowd.kills if kill.hit_holder]
    with capsys.disabled():
        print(
            f"\n{WORKERS} processes x {TASKS} tasks: {len(history)} grants, "
            f"{len(crowd.kills)} kills, {len(hits)} of a holder "
            f"({sum(stay.was_killed for stay in history)} inside its section), "
            f"{len(overlaps(history))} overlaps, {crowd.losses} leases lost"
        )
    assert overlaps_of_the_living(history) == []
    assert out_of_order(history) == []
    # Every task had its turn, whatever died beside it.
    assert len({interval.worker for interval in history}) == WORKERS * TASKS
    # The dead leave nothing behind for longer than the queue's life.
    await until(lambda: _has_no_lock(redis))
    assert set(await leftovers(redis)) <= {f"{KEY}:queue", f"{KEY}:alive"}


@pytest.mark.parametrize(("lock", "slow_every"), [("check then set", 0), ("SET NX, DEL", 8)])
async def test_naive_lock_under_such_a_load_overlaps(
    server: LockServer,
    redis: Redis,
    capsys: pytest.CaptureFixture[str],
    lock: str,
    slow_every: int,
) -> None:
    """The checker sees what it is there to see: the negative control of the test above."""
    order = Order(server.url, lock, tasks=TASKS, ttl=TTL_S, slow_every=slow_every)
    async with Crowd(order, workers=2, redis=redis) as crowd:
        began = time.monotonic()
        await until(lambda: overlaps_of_the_living(crowd.history))
        seconds = time.monotonic() - began
        assert crowd.crashed == 0
    found = overlaps_of_the_living(crowd.history)
    with capsys.disabled():
        print(f"\n{lock}: {len(crowd.history)} grants, {len(found)} overlaps in {seconds:.1f} s")
    assert len(found) > 0


async def _has_no_lock(redis: Redis) -> bool:
    return not await redis.exists(KEY)


# Readers, a writer and permits.


def crowds(history: Iterable[Interval]) -> Iterator[list[Interval]]:
    """After each entry, all who were inside, but for those who were killed there."""
    inside: list[Interval] = []
    for interval in sorted(history, key=lambda interval: interval.enter_ns):
        if not interval.was_killed:
            inside = [i for i in inside if i.leave_ns > interval.enter_ns] + [interval]
            yield inside


def number_of(interval: Interval) -> int:
    """Its process."""
    return interval.worker // 1000


def writer_with_another(inside: list[Interval]) -> bool:
    """Whether one is not alone."""
    return len(inside) > 1 and any(number_of(interval) == 0 for interval in inside)


def too_many(inside: list[Interval]) -> bool:
    """Whether there are more than any of them bears."""
    return len(inside) > min(permits_of(number_of(interval)) for interval in inside)


def unordered_writers(history: list[Interval]) -> list[tuple[Interval, Interval]]:
    """A writer beside one that left before it entered, with tokens that do not grow."""
    left = sorted(history, key=lambda interval: interval.leave_ns)
    return [
        (earlier, writer)
        for writer in history
        if number_of(writer) == 0
        for earlier in left
        if earlier.leave_ns < writer.enter_ns
        and (earlier.fencing_token or 0) >= (writer.fencing_token or 0)
    ]


@pytest.mark.parametrize(
    ("lock", "is_wrong", "together"),
    [("readers, writer", writer_with_another, 4), ("semaphore", too_many, 3)],
)
async def test_processes_that_are_killed_keep_the_rule_of_entry(
    server: LockServer,
    redis: Redis,
    capsys: pytest.CaptureFixture[str],
    lock: str,
    is_wrong: Callable[[list[Interval]], bool],
    together: int,
) -> None:
    """Four kills; and as many are inside at once as may be."""
    order = Order(server.url, lock, tasks=6, ttl=TTL_S, work_s=0.004)
    async with Crowd(order, workers=3, redis=redis) as crowd:
        await strike(crowd, 3, kills=4, grants=200)
    seen = list(crowds(crowd.history))
    largest = max(map(len, seen))
    with capsys.disabled():
        print(
            f"\n{lock}: 3 processes x 6 tasks: {len(seen)} grants, "
            f"{len(crowd.kills)} kills, at most {largest} inside, {crowd.losses} leases lost"
        )
    assert [inside for inside in seen if is_wrong(inside)] == []
    assert largest >= together
    assert len(seen) > 300
    assert {number_of(interval) for interval in crowd.history} == set(range(3))
    if lock != "semaphore":
        assert unordered_writers(crowd.history) == []


@pytest.mark.parametrize("is_wrong", [writer_with_another, too_many])
async def test_checker_sees_a_naive_lock_let_too_many_in(
    server: LockServer, redis: Redis, is_wrong: Callable[[list[Interval]], bool]
) -> None:
    """The negative control: many look whether the key is there, then set it."""
    order = Order(server.url, "SET NX, DEL", tasks=8, ttl=0.1, work_s=0.05, slow_every=2)
    async with Crowd(order, workers=2, redis=redis) as crowd:
        await until(lambda: any(map(is_wrong, crowds(crowd.history))))
        assert crowd.crashed == 0


def test_checker_of_the_order_sees_a_writer_with_a_smaller_token() -> None:
    """A reader that left before it entered has a larger one."""
    reader = Interval(1000, 0, 10, fencing_token=7)
    assert unordered_writers([reader, Interval(0, 20, 30, fencing_token=7)]) != []
    assert unordered_writers([reader, Interval(0, 20, 30, fencing_token=8)]) == []
