"""Tests for the redis-py drop-in under cancellation, lost replies and contention."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.asyncio.lock import Lock as RedisPyLock
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import LockError, LockNotOwnedError
from redis.exceptions import TimeoutError as RedisTimeoutError

from aiodlock.redispy import Lock as OurLock
from aiodlock.testing import LockServer
from tests.support.cancellation import cancel_at_every_step
from tests.support.compat import REQUIRES_REDIS_PY_8
from tests.support.internals import _acquisition, _lock
from tests.support.polling import wait_until
from tests.support.processes.contenders import ContenderPool, WorkerConfig, find_live_overlaps
from tests.support.proxy import ChaosProxy

NAME = "reports"
TTL_S = 60.0

DROP_IN_OPTIONS: dict[str, Any] = {"lock_class": OurLock, "timeout": TTL_S}
ACQUIRE_VARIANTS: list[dict[str, Any]] = [{}, {"timeout": None}, {"token": "job"}]


def split_options(variant: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    lock_options = {**DROP_IN_OPTIONS, **variant}
    token = lock_options.pop("token", None)
    return lock_options, {"token": token} if token else {}


@pytest.fixture
async def proxied(proxy: ChaosProxy) -> AsyncIterator[Redis]:
    async with Redis.from_url(proxy.url) as client:
        yield client


def make_retrying_client(proxy: ChaosProxy) -> Redis:
    """Return a client that resends a request after a reset, as `Redis()` does since version 6."""
    return Redis(
        port=proxy.port, retry=Retry(NoBackoff(), 3), retry_on_error=[RedisConnectionError]
    )


async def is_free(redis: Redis) -> bool:
    return not await redis.exists(NAME)


async def cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


async def warm_up(lock: RedisPyLock) -> None:
    """Connect and load the scripts, so that an injected fault hits the request under test."""
    for token in (None, "warm"):
        await lock.acquire(token=token)
        await lock.release()


async def wait_for_background_tasks() -> None:
    """Wait until aiodlock's background cleanup tasks have finished."""

    def find_tasks() -> list[asyncio.Task[Any]]:
        return [task for task in asyncio.all_tasks() if task.get_name().startswith("aiodlock")]

    await wait_until(lambda: not find_tasks(), timeout_s=1)


# Cancellation.


@pytest.mark.parametrize("variant", ACQUIRE_VARIANTS, ids=str)
async def test_acquire_cancelled_at_any_step_leaves_no_key(
    redis: Redis, variant: dict[str, Any]
) -> None:
    """This includes the step at which the server has set the key but the reply is in flight."""
    lock_options, acquire_options = split_options(variant)
    acquired = False

    async def acquire() -> None:
        nonlocal acquired
        acquired = await redis.lock(NAME, **lock_options).acquire(**acquire_options)

    async def after() -> None:
        nonlocal acquired
        assert acquired or await is_free(redis), "a key is left"
        acquired = False
        await redis.delete(NAME)

    await cancel_at_every_step(acquire, after, label=f"drop-in {variant}")


async def test_wait_cancelled_at_any_step_leaves_no_key_or_waiter(redis: Redis) -> None:
    """The holder releases the lock during the wait."""

    async def release_soon(lock: RedisPyLock) -> None:
        await asyncio.sleep(0.03)  # Give the waiter time for a failed attempt.
        await lock.release()

    async def wait() -> None:
        holder, waiter = (redis.lock(NAME, sleep=0.02, **DROP_IN_OPTIONS) for _ in range(2))
        await holder.acquire()
        releasing = asyncio.create_task(release_soon(holder))
        try:
            async with waiter:
                pass
        finally:
            await asyncio.wait([releasing])

    async def after() -> None:
        await wait_until(lambda: is_free(redis))
        async with redis.lock(NAME, blocking_timeout=0, **DROP_IN_OPTIONS):
            pass

    await cancel_at_every_step(wait, after, label="drop-in waits")


async def test_release_cancelled_at_any_step_still_releases(redis: Redis) -> None:
    """The lock object is also updated, so a second release reports that it is unlocked."""
    lock = redis.lock(NAME, **DROP_IN_OPTIONS)

    async def after() -> None:
        assert await is_free(redis)
        with pytest.raises(LockError, match="already unlocked"):
            await lock.release()

    async def before() -> None:
        lock.local.token = b"mine"
        await redis.set(NAME, "mine", px=60_000)

    await cancel_at_every_step(lock.release, after, before=before, label="drop-in releases")


async def test_block_cancelled_at_any_step_leaves_no_key(redis: Redis) -> None:
    async def block() -> None:
        async with redis.lock(NAME, **DROP_IN_OPTIONS):
            await asyncio.sleep(0)

    async def after() -> None:
        assert await is_free(redis)

    await cancel_at_every_step(block, after, label="drop-in block")


async def test_cancellation_propagates_within_a_second_if_server_is_slow(
    proxied: Redis, proxy: ChaosProxy, redis: Redis
) -> None:
    """The cleanup continues in the background."""
    await warm_up(proxied.lock(NAME, **DROP_IN_OPTIONS))
    proxy.delay_replies(1.5, b"EVALSHA", n=1)
    acquiring = asyncio.create_task(proxied.lock(NAME, **DROP_IN_OPTIONS).acquire())
    await wait_until(lambda: redis.exists(NAME))
    began = time.monotonic()
    await cancel(acquiring)
    assert time.monotonic() - began == pytest.approx(1, abs=0.001)
    await wait_until(lambda: is_free(redis), timeout_s=1)
    await wait_for_background_tasks()


@pytest.mark.parametrize(
    ("lock_class", "token", "leaks_key"),
    [(RedisPyLock, None, True), (OurLock, None, False), (OurLock, "job", False)],
)
async def test_acquire_cancelled_with_reply_in_flight_leaves_no_key(
    proxied: Redis,
    proxy: ChaosProxy,
    redis: Redis,
    lock_class: type[RedisPyLock],
    token: str | None,
    leaks_key: bool,
) -> None:
    """The server has set the key. With a custom token, the delayed reply is the settle script's."""
    lock = proxied.lock(NAME, TTL_S, lock_class=lock_class)
    await warm_up(lock)
    proxy.delay_replies(0.2, (_acquisition._SETTLE_SCRIPT.digest if token else NAME).encode())
    acquiring = asyncio.create_task(lock.acquire(token=token))
    await wait_until(lambda: has_value(redis, token))
    await cancel(acquiring)
    assert await is_free(redis) is not leaks_key


async def has_value(redis: Redis, value: str | None) -> bool:
    """Return whether the key holds `value`, or exists at all if `value` is None."""
    return await redis.get(NAME) == value if value else not await is_free(redis)


@pytest.mark.parametrize("variant", [*ACQUIRE_VARIANTS, "release"], ids=str)
async def test_call_cancelled_with_request_in_flight_leaves_no_key(
    proxied: Redis, proxy: ChaosProxy, redis: Redis, variant: Any
) -> None:
    """The request still arrives, and an acquire is undone before the cancellation propagates."""
    lock_options, acquire_options = split_options({} if variant == "release" else variant)
    lock = proxied.lock(NAME, **lock_options)
    await warm_up(lock)
    if variant == "release":
        await lock.acquire()
    late = proxy.delay_requests(0.2, NAME.encode())
    call = lock.release() if variant == "release" else lock.acquire(**acquire_options)
    calling = asyncio.create_task(call)
    await late.exhausted.wait()
    await cancel(calling)
    assert await is_free(redis)


async def test_failed_acquire_does_not_delete_holder_with_equal_token(
    proxied: Redis, proxy: ChaosProxy, redis: Redis
) -> None:
    """The cleanup removes only this attempt's own claim."""
    await warm_up(proxied.lock(NAME, **DROP_IN_OPTIONS))
    await redis.set(NAME, "same")
    proxy.drop_replies(2, b"EVAL", close=True)
    with pytest.raises(RedisConnectionError):
        await proxied.lock(NAME, **DROP_IN_OPTIONS).acquire(token="same")
    await wait_for_background_tasks()
    assert await redis.get(NAME) == "same"


# Lost replies.


@pytest.mark.realtime
@pytest.mark.parametrize("variant", ACQUIRE_VARIANTS, ids=str)
async def test_acquire_succeeds_after_one_lost_reply(
    proxy: ChaosProxy, redis: Redis, variant: dict[str, Any]
) -> None:
    """A resent request recognizes its own token. This also applies to the settle script."""
    lock_options, acquire_options = split_options(variant)
    for script in (_acquisition._CLAIM_SCRIPT, _acquisition._SETTLE_SCRIPT):
        # Test a client that retries automatically, as `Redis()` does, and one that does not.
        for proxied in (make_retrying_client(proxy), Redis.from_url(proxy.url)):
            async with proxied:
                lock = proxied.lock(NAME, **lock_options)
                await warm_up(lock)
                lost = proxy.drop_replies(1, script.digest.encode(), close=True)
                assert await lock.acquire(blocking=False, **acquire_options)
                settles = lock_options["timeout"] is None or bool(acquire_options)
                assert lost.hits == (script is _acquisition._CLAIM_SCRIPT or settles)
                proxy.heal()
                assert await redis.get(NAME) == lock.local.token.decode()
                assert await redis.pttl(NAME) == -1 if lock_options["timeout"] is None else True
                await lock.release()
                assert await is_free(redis)


@pytest.mark.realtime
@pytest.mark.parametrize("lock_class", [RedisPyLock, OurLock])
async def test_only_drop_in_recovers_from_lost_replies(
    proxy: ChaosProxy, redis: Redis, lock_class: type[RedisPyLock]
) -> None:
    """redis-py's lock blocks on its own key, and reports a successful release as a lost lock."""
    is_drop_in = lock_class is OurLock
    async with make_retrying_client(proxy) as proxied:
        lock = proxied.lock(NAME, TTL_S, lock_class=lock_class)
        await warm_up(lock)
        proxy.drop_replies(1, NAME.encode(), close=True)
        assert await lock.acquire(blocking=False) is is_drop_in
        assert await redis.getdel(NAME)
        await lock.acquire()
        proxy.drop_replies(1, b"EVALSHA", close=True)
        with nullcontext() if is_drop_in else pytest.raises(LockNotOwnedError):
            await lock.release()
        assert await is_free(redis)


async def test_acquire_raises_and_cleans_up_after_two_lost_replies(
    proxied: Redis, proxy: ChaosProxy, redis: Redis
) -> None:
    """The server ran both the request and its retry."""
    lock = proxied.lock(NAME, **DROP_IN_OPTIONS)
    await warm_up(lock)
    proxy.drop_replies(2, _acquisition._CLAIM_SCRIPT.digest.encode(), close=True)
    with pytest.raises(RedisConnectionError):
        await lock.acquire()
    await wait_until(lambda: is_free(redis), timeout_s=1)
    assert lock.local.token is None


async def test_blocking_timeout_applies_when_server_is_unresponsive(
    proxied: Redis, proxy: ChaosProxy, redis: Redis
) -> None:
    """`acquire` returns False if it saw another holder, and raises otherwise. No key is left."""
    lock = proxied.lock(NAME, blocking_timeout=0.3, sleep=0.05, **DROP_IN_OPTIONS)
    await warm_up(lock)
    proxy.black_hole()
    with pytest.raises(RedisTimeoutError, match="no response from Redis"):
        await lock.acquire()
    proxy.heal()
    await wait_for_background_tasks()
    assert await is_free(redis)

    await redis.set(NAME, "another")
    waiting = asyncio.create_task(lock.acquire())
    await asyncio.sleep(0.1)
    proxy.black_hole()
    assert await waiting is False
    proxy.heal()
    await redis.delete(NAME)
    await wait_for_background_tasks()
    assert await is_free(redis)


@REQUIRES_REDIS_PY_8  # The pool of redis-py 5 opens one connection at a time.
async def test_server_failure_reaches_all_waiters_at_once(proxy: ChaosProxy, redis: Redis) -> None:
    await redis.set(NAME, "another")
    async with Redis.from_url(proxy.url, socket_timeout=0.5) as proxied:
        locks = [proxied.lock(NAME, sleep=0.05, **DROP_IN_OPTIONS) for _ in range(20)]
        waiting = [asyncio.create_task(lock.acquire()) for lock in locks]
        await wait_until(lambda: proxy.requests["EVALSHA"] > 2)
        proxy.black_hole()
        # In sequence, each waiter would take two 0.5 s timeouts, plus two more for the cleanup.
        done, _ = await asyncio.wait(waiting, timeout=4.1)
        assert len(done) == 20
        assert all(isinstance(task.exception(), RedisTimeoutError) for task in done)
        proxy.heal()
        await wait_for_background_tasks()


# Contention.


@pytest.mark.parametrize(("lock_class", "pollers"), [(RedisPyLock, 20), (OurLock, 1)])
async def test_waiting_tasks_share_one_poller(
    proxied: Redis, proxy: ChaosProxy, redis: Redis, lock_class: type[RedisPyLock], pollers: int
) -> None:
    """The drop-in polls once per `sleep` for all waiters. redis-py's lock polls once per task."""
    await redis.set(NAME, "another")
    locks = [proxied.lock(NAME, TTL_S, sleep=0.1, lock_class=lock_class) for _ in range(20)]
    waiting = [asyncio.create_task(lock.acquire()) for lock in locks]
    await asyncio.sleep(0.35)
    assert proxy.requests["SET"] + proxy.requests["EVALSHA"] == 4 * pollers
    await asyncio.gather(*map(cancel, waiting))


async def test_hundred_tasks_take_turns_in_order(proxied: Redis, proxy: ChaosProxy) -> None:
    turns, order = 2, []

    async def take_turns(number: int) -> None:
        lock = proxied.lock(NAME, **DROP_IN_OPTIONS)
        for _ in range(turns):
            async with lock:
                order.append(number)

    await asyncio.gather(*map(take_turns, range(100)))
    assert order == [*range(100)] * turns
    assert proxy.requests["EVALSHA"] == 2 * len(order)  # One to acquire, one to release.


async def test_next_waiter_takes_over_when_earlier_waiters_leave(redis: Redis) -> None:
    """The first waiter is cancelled and the second times out, so the third gets the lock."""
    await redis.set(NAME, "another")
    locks = [redis.lock(NAME, sleep=0.02, **DROP_IN_OPTIONS) for _ in range(3)]
    first = asyncio.create_task(locks[0].acquire())
    await asyncio.sleep(0)
    second = asyncio.create_task(locks[1].acquire(blocking_timeout=0.05))
    await asyncio.sleep(0)
    third = asyncio.create_task(locks[2].acquire())
    assert await second is False
    await cancel(first)
    await redis.delete(NAME)
    async with asyncio.timeout(0.025):
        assert await third
    assert await redis.get(NAME) == locks[2].local.token.decode()


async def test_shortest_sleep_in_queue_sets_poll_interval(redis: Redis) -> None:
    """On its own, the first waiter would not poll again for a minute."""
    await redis.set(NAME, "another")
    patient, impatient = (
        redis.lock(NAME, sleep=60, **DROP_IN_OPTIONS),
        redis.lock(NAME, sleep=0.02, **DROP_IN_OPTIONS),
    )
    first = asyncio.create_task(patient.acquire())
    await asyncio.sleep(0.1)
    second = asyncio.create_task(impatient.acquire())
    await asyncio.sleep(0.1)
    await redis.delete(NAME)
    async with asyncio.timeout(0.025):
        assert await first
        await asyncio.create_task(patient.release())
        assert await second


async def test_new_waiters_do_not_postpone_next_poll(redis: Redis) -> None:
    """Each new waiter causes the poll interval to be recomputed."""
    await redis.set(NAME, "another")
    first = asyncio.create_task(redis.lock(NAME, sleep=0.2, **DROP_IN_OPTIONS).acquire())
    await asyncio.sleep(0.05)
    await redis.delete(NAME)
    behind = []
    async with asyncio.timeout(0.2):
        while not first.done():
            lock = redis.lock(NAME, sleep=0.2, **DROP_IN_OPTIONS)
            behind.append(asyncio.create_task(lock.acquire()))
            await asyncio.sleep(0.02)
    assert await first
    for task in behind:
        task.cancel()
    await asyncio.wait(behind)


async def test_waiter_polls_when_predecessors_lock_expires(redis: Redis) -> None:
    """The predecessor acquires the lock during the wait and never releases it."""
    holder = redis.lock(NAME, **DROP_IN_OPTIONS)
    await holder.acquire()
    before, behind = (redis.lock(NAME, sleep=60, lock_class=OurLock, timeout=0.3) for _ in range(2))
    waiting = [asyncio.create_task(lock.acquire()) for lock in (before, behind)]
    await asyncio.sleep(0.05)
    await holder.release()
    async with asyncio.timeout(0.305):
        assert await asyncio.gather(*waiting) == [True, True]


async def test_cancelled_waiter_passes_wakeup_to_next_waiter(redis: Redis) -> None:
    """Otherwise the next waiter would not poll for a minute."""
    holder, second, third = (redis.lock(NAME, sleep=60, **DROP_IN_OPTIONS) for _ in range(3))
    await holder.acquire()
    waiting = [asyncio.create_task(lock.acquire()) for lock in (second, third)]
    await asyncio.sleep(0.1)
    await holder.release()
    waiting[0].cancel()
    async with asyncio.timeout(0.005):
        assert await waiting[1]
    assert waiting[0].cancelled()


async def test_local_handoffs_leave_gaps_for_other_processes(redis: Redis) -> None:
    """The gaps recur, and are at least as long as the `sleep` of pollers in other processes."""
    sleep, freed_at = 0.1, 0.0
    pauses: list[float] = []
    loop = asyncio.get_running_loop()

    async def take_turns() -> None:
        nonlocal freed_at
        lock = redis.lock(NAME, sleep=sleep, **DROP_IN_OPTIONS)
        while sum(pause >= sleep for pause in pauses) < 5:
            async with lock:
                pauses.append(loop.time() - freed_at if freed_at else 0.0)
                await asyncio.sleep(0.03)
            freed_at = loop.time()

    async with asyncio.timeout(6):  # Five runs of ten sleeps, each followed by a gap.
        await asyncio.gather(*(take_turns() for _ in range(3)))


async def test_redis_py_lock_on_another_client_is_not_starved(
    redis: Redis, server: LockServer
) -> None:
    """Local tasks that use the drop-in compete for the lock continuously."""
    stop = False

    async def take_turns() -> None:
        lock = redis.lock(NAME, sleep=0.05, **DROP_IN_OPTIONS)
        while not stop:
            async with lock:
                await asyncio.sleep(0.01)

    tasks = [asyncio.create_task(take_turns()) for _ in range(3)]
    async with Redis.from_url(server.url) as elsewhere:
        for _ in range(3):
            await asyncio.sleep(0.1)  # The local tasks have taken the lock back.
            async with elsewhere.lock(NAME, TTL_S, sleep=0.05, blocking_timeout=0.6):
                pass
    stop = True
    await asyncio.gather(*tasks)


async def test_wait_queue_is_removed_with_its_last_waiter(redis: Redis) -> None:
    """Using many lock names must not leak memory."""
    for number in range(50):
        async with redis.lock(f"{NAME}:{number}", **DROP_IN_OPTIONS):
            pass
    assert not _lock._get_or_create_wait_queues(asyncio.get_running_loop(), redis)


@pytest.mark.deep
async def test_redis_py_and_drop_in_exclude_each_other_across_processes(
    server: LockServer, redis: Redis, capsys: pytest.CaptureFixture[str]
) -> None:
    """Simulate a rollout: two workers use each lock class, and workers are killed periodically."""
    workers, tasks, kills = 4, 5, 4
    # Neither lock has a client-side deadline, so they only exclude holders that do not stall
    # for the whole TTL. The test waits that long after each kill of a holder.
    config = WorkerConfig(server.url, "redis-py, old and new", tasks=tasks, ttl=3)

    def has_had_turns(parity: int) -> bool:
        return sum(interval.worker // 1000 % 2 == parity for interval in pool.history) >= 20

    async with ContenderPool(config, workers=workers, redis=redis) as pool:
        for count in range(kills):
            await asyncio.sleep(1.0)
            if count % 2:
                await pool.kill(random.randrange(workers))
            else:
                await pool.kill_holder()
        for parity in (0, 1):  # Even workers use redis-py's lock, odd ones the drop-in.
            await wait_until(partial(has_had_turns, parity))
        assert pool.crashed == 0
    history = pool.history
    redis_py_count = sum(interval.worker // 1000 % 2 == 0 for interval in history)
    hits = sum(kill.hit_holder for kill in pool.kills)
    with capsys.disabled():
        print(
            f"\n{workers} processes x {tasks} tasks: {redis_py_count} grants of redis-py's lock, "
            f"{len(history) - redis_py_count} of the drop-in, {kills} kills, {hits} of a holder"
        )
    assert find_live_overlaps(history) == []
    assert hits >= kills // 2
