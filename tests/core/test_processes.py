"""Mutual exclusion among many tasks in several processes, while processes are killed."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator

import pytest
from redis.asyncio import Redis

from aiodlock.testing import LockServer
from tests.support.internals import Interval, find_fencing_token_violations, find_overlaps
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.processes.contenders import (
    KEY,
    ContenderPool,
    WorkerConfig,
    find_live_overlaps,
    permits_for_worker,
)
from tests.support.redis.keys import leftover_keys

pytestmark = pytest.mark.deep

WORKERS, TASKS = 4, 10
TTL_S = 0.5


async def kill_workers(pool: ContenderPool, workers: int, *, kills: int, grants: int) -> None:
    """Kill a holder and a random worker in turn, and let the lock recover after each kill.

    The contract tests check how soon it recovers.
    """
    rng = random.Random(7)
    await wait_for_grants(pool, workers, grants)
    for count in range(kills):
        if count % 2:
            await pool.kill(rng.randrange(workers))
        else:
            await pool.kill_holder()
        await wait_for_grants(pool, workers, grants)
    assert pool.crashed == 0


async def wait_for_grants(pool: ContenderPool, workers: int, grants: int) -> None:
    """Wait for `grants` new grants, including at least one in every process."""
    since_ns = time.monotonic_ns()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while True:
            new = [
                get_worker_number(interval)
                for interval in pool.history
                if interval.enter_ns > since_ns
            ]
            if len(new) >= grants and len(set(new)) == workers:
                return
            await asyncio.sleep(0.05)


async def test_forty_tasks_in_four_processes_never_overlap_while_workers_are_killed(
    server: LockServer, redis: Redis, capsys: pytest.CaptureFixture[str]
) -> None:
    """Across seven kills, holders never overlap and fencing tokens always increase."""
    config = WorkerConfig(server.url, "aiodlock", tasks=TASKS, ttl=TTL_S)
    async with ContenderPool(config, workers=WORKERS, redis=redis) as pool:
        await kill_workers(pool, WORKERS, kills=7, grants=300)
    history = pool.history
    hits = [kill for kill in pool.kills if kill.hit_holder]
    with capsys.disabled():
        print(
            f"\n{WORKERS} processes x {TASKS} tasks: {len(history)} grants, "
            f"{len(pool.kills)} kills, {len(hits)} of a holder "
            f"({sum(interval.was_killed for interval in history)} inside its section), "
            f"{len(find_overlaps(history))} overlaps, {pool.losses} leases lost"
        )
    assert find_live_overlaps(history) == []
    assert find_fencing_token_violations(history) == []
    # Every task acquired the lock at least once, despite the kills.
    assert len({interval.worker for interval in history}) == WORKERS * TASKS
    # Killed workers leave only queue entries behind, which expire.
    await wait_until(lambda: _has_no_lock(redis))
    assert set(await leftover_keys(redis)) <= {f"{KEY}:queue", f"{KEY}:alive"}


@pytest.mark.parametrize(("lock", "slow_every"), [("check then set", 0), ("SET NX, DEL", 8)])
async def test_naive_lock_overlaps_under_the_same_load(
    server: LockServer,
    redis: Redis,
    capsys: pytest.CaptureFixture[str],
    lock: str,
    slow_every: int,
) -> None:
    """Negative control for the previous test: the checker detects overlaps."""
    config = WorkerConfig(server.url, lock, tasks=TASKS, ttl=TTL_S, slow_every=slow_every)
    async with ContenderPool(config, workers=2, redis=redis) as pool:
        began = time.monotonic()
        await wait_until(lambda: find_live_overlaps(pool.history))
        seconds = time.monotonic() - began
        assert pool.crashed == 0
    found = find_live_overlaps(pool.history)
    with capsys.disabled():
        print(f"\n{lock}: {len(pool.history)} grants, {len(found)} overlaps in {seconds:.1f} s")
    assert len(found) > 0


async def _has_no_lock(redis: Redis) -> bool:
    return not await redis.exists(KEY)


# Read-write locks and semaphores.


def list_concurrent_holders(history: Iterable[Interval]) -> Iterator[list[Interval]]:
    """Yield the current holders after each acquisition, ignoring any that were killed."""
    holders: list[Interval] = []
    for interval in sorted(history, key=lambda interval: interval.enter_ns):
        if not interval.was_killed:
            holders = [i for i in holders if i.leave_ns > interval.enter_ns] + [interval]
            yield holders


def get_worker_number(interval: Interval) -> int:
    """Return the number of the process that recorded `interval`."""
    return interval.worker // 1000


def has_non_exclusive_writer(holders: list[Interval]) -> bool:
    """Return whether a writer holds the lock together with another holder."""
    return len(holders) > 1 and any(get_worker_number(interval) == 0 for interval in holders)


def exceeds_permits(holders: list[Interval]) -> bool:
    """Return whether there are more holders than the lowest permit limit among them."""
    return len(holders) > min(
        permits_for_worker(get_worker_number(interval)) for interval in holders
    )


def find_unordered_writers(history: list[Interval]) -> list[tuple[Interval, Interval]]:
    """Return (earlier holder, writer) pairs in which the writer's fencing token is not larger."""
    left = sorted(history, key=lambda interval: interval.leave_ns)
    return [
        (earlier, writer)
        for writer in history
        if get_worker_number(writer) == 0
        for earlier in left
        if earlier.leave_ns < writer.enter_ns
        and (earlier.fencing_token or 0) >= (writer.fencing_token or 0)
    ]


@pytest.mark.parametrize(
    ("lock", "is_violation", "min_concurrent"),
    [("readers, writer", has_non_exclusive_writer, 4), ("semaphore", exceeds_permits, 3)],
)
async def test_shared_locks_enforce_their_limits_while_workers_are_killed(
    server: LockServer,
    redis: Redis,
    capsys: pytest.CaptureFixture[str],
    lock: str,
    is_violation: Callable[[list[Interval]], bool],
    min_concurrent: int,
) -> None:
    """Across four kills, the limits are never exceeded and holders do run concurrently."""
    config = WorkerConfig(server.url, lock, tasks=6, ttl=TTL_S, work_s=0.004)
    async with ContenderPool(config, workers=3, redis=redis) as pool:
        await kill_workers(pool, 3, kills=4, grants=200)
    seen = list(list_concurrent_holders(pool.history))
    largest = max(map(len, seen))
    with capsys.disabled():
        print(
            f"\n{lock}: 3 processes x 6 tasks: {len(seen)} grants, "
            f"{len(pool.kills)} kills, at most {largest} inside, {pool.losses} leases lost"
        )
    assert [holders for holders in seen if is_violation(holders)] == []
    assert largest >= min_concurrent
    assert len(seen) > 300
    assert {get_worker_number(interval) for interval in pool.history} == set(range(3))
    if lock != "semaphore":
        assert find_unordered_writers(pool.history) == []


@pytest.mark.parametrize("is_violation", [has_non_exclusive_writer, exceeds_permits])
async def test_checker_detects_too_many_holders_of_a_naive_lock(
    server: LockServer, redis: Redis, is_violation: Callable[[list[Interval]], bool]
) -> None:
    """Negative control: the checker detects too many concurrent holders."""
    config = WorkerConfig(server.url, "SET NX, DEL", tasks=8, ttl=0.1, work_s=0.05, slow_every=2)
    async with ContenderPool(config, workers=2, redis=redis) as pool:
        await wait_until(lambda: any(map(is_violation, list_concurrent_holders(pool.history))))
        assert pool.crashed == 0


def test_checker_detects_a_writer_whose_token_did_not_increase() -> None:
    reader = Interval(1000, 0, 10, fencing_token=7)
    assert find_unordered_writers([reader, Interval(0, 20, 30, fencing_token=7)]) != []
    assert find_unordered_writers([reader, Interval(0, 20, 30, fencing_token=8)]) == []
