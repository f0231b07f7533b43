"""What arrives late or twice: hand-off messages, requests, grants after a failover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from aiodlock import Lease, LeaseLostError, LockClient, LostReason, ServerUnreachable
from tests.conftest import MakeClient
from tests.mutation.mutant import sha_of
from tests.support.internals import Acquisition, NoAnswer, RedisStore, _clock, _keys
from tests.support.polling import until
from tests.support.proxy import ChaosProxy
from tests.support.redis.keys import leftovers
from tests.support.redis.script_driver import A, ByHand, D, World, client_id


@asynccontextmanager
async def waiter(world: World, ttl: float) -> AsyncIterator[tuple[asyncio.Task[Lease], str]]:
    """Waits behind A, and has polled; with its owner token."""
    await world.name.granted(A)
    waiting = await world.waiter(ttl)
    (token,) = (await world.name.state()).queue
    await asyncio.sleep(0.01)  # Its first poll is answered.
    try:
        yield waiting, token
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])
        if not waiting.cancelled():
            await waiting.result().release()


def store_of(locks: LockClient) -> RedisStore:
    """What hears the messages of *locks*."""
    assert locks._session is not None
    store = locks._session.store
    assert isinstance(store, RedisStore)
    return store


def counted(proxy: ChaosProxy) -> Callable[[], int]:
    """How many script calls came from the client since: polls, while it only waits."""
    before = proxy.requests["EVALSHA"]
    return lambda: proxy.requests["EVALSHA"] - before


async def is_queued(name: ByHand, token: str) -> bool:
    return token in (await name.state()).queue


async def deliver(name: ByHand, token: str) -> None:
    """Publish a wake-up message for *token*."""
    assert await name.redis.publish(_keys.inbox_of("aiodlock:", client_id(token)), token) == 1


# A late or forged message must not create a second holder.


async def test_message_that_arrives_after_the_hand_off_expired_grants_nothing(world: World) -> None:
    async with waiter(world, ttl=30.0) as (waiting, token):
        world.proxy.delay_messages(0.1)
        await world.name.hand_over(A, token)
        await world.name.let_expire()
        last = (await world.name.granted(D)).fencing_token
        await until(lambda: is_queued(world.name, token), limit_s=0.11)
        assert not waiting.done(), "two holders"
        await world.name.release(D)
        assert (await waiting).fencing_token > last


async def test_forged_message_causes_one_poll_and_grants_nothing(world: World) -> None:
    async with waiter(world, ttl=30.0) as (waiting, token):
        polls = counted(world.proxy)
        await deliver(world.name, token)
        await asyncio.sleep(1)
        assert (polls(), waiting.done()) == (1, False)


async def test_missing_message_is_detected_after_an_earlier_wake_up(world: World) -> None:
    async with waiter(world, ttl=30.0) as (waiting, token):
        await deliver(world.name, token)
        await asyncio.sleep(0.01)
        world.proxy.drop_messages(1)
        await world.name.release(A)
        await waiting
        await until(lambda: world.proxy.requests["PING"] == 1, limit_s=0.01)


@pytest.mark.parametrize("asked", [[], [77]])
async def test_hand_off_to_one_given_up_without_an_answer_is_given_back(
    world: World, asked: list[int]
) -> None:
    """The next one gets the lock; a copy of an acquire that may still come finds a tombstone."""
    async with waiter(world, ttl=30.0) as (waiting, token):
        store = store_of(world.locks)
        gone = Acquisition("name", f"{token.rpartition(':')[0]}:999", was_sent=True)
        store._us.traces(gone).asked.extend(asked)
        with pytest.raises(NoAnswer):
            await store.release(gone, within=0.0)
        await world.locks.lock("name").inspect()  # behind that release, which did arrive
        await world.name.redis.zrem(world.name.keys.alive, f"!{gone.token}")
        await world.name.redis.set(world.name.keys.lock, f"{gone.token}/5", px=30_000)
        await deliver(world.name, gone.token)
        async with asyncio.timeout(0.01):  # not the 30 s for which it was granted
            await waiting
        entries = await world.name.redis.zrange(world.name.keys.alive, 0, -1)
        assert (f"!{gone.token}" in entries) == bool(asked)


async def test_hand_off_that_is_heard_while_the_client_closes_is_given_back(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What its message starts ends before the connection does."""
    store, gone = store_of(world.locks), Acquisition("name", A, was_sent=True)
    with pytest.raises(NoAnswer):
        await store.release(gone, within=0.0)
    await world.locks.lock("name").inspect()  # behind that release, which did arrive
    await world.name.granted(A)
    world.proxy.delay_replies(0.2, sha_of("release"))
    end = store._inbox.aclose

    async def hear_and_end() -> None:
        store._wake(A)
        await end()

    monkeypatch.setattr(store._inbox, "aclose", hear_and_end)
    await world.locks.aclose()
    assert (await world.name.state()).holder is None
    assert not [task for task in asyncio.all_tasks() if "giving back" in task.get_name()]


async def test_message_does_not_free_a_name_that_stays_taken(world: World) -> None:
    """A release without an answer is sent again by itself, and not for whoever has the token."""
    store = store_of(world.locks)
    gone = Acquisition("name", A, was_sent=True)
    with pytest.raises(NoAnswer):
        await store.release(gone, within=0.0, keep_until=_clock.now() + 30.0)
    await world.locks.lock("name").inspect()  # behind that release, which was sent all the same
    await world.name.granted(A)
    store._wake(A)
    await asyncio.sleep(0)
    await world.locks.lock("name").inspect()  # behind a release, if there is one
    assert (await world.name.state()).holder == A


async def test_message_does_not_break_a_lock_that_break_lock_did_not_reach(
    world: World, make_client: MakeClient
) -> None:
    """Whoever may subscribe may have read the owner token of that lock, and publish it."""
    await world.name.granted(A)
    operators = make_client(world.proxy.url, request_timeout=0.2)
    lost = world.proxy.delay_requests(60.0, sha_of("release"), n=None)
    with pytest.raises(ServerUnreachable):
        await operators.lock("name").break_lock()
    assert lost.hits
    store_of(operators)._wake(A)
    await asyncio.sleep(0)
    await operators.lock("name").inspect()  # behind a release, if there is one
    assert (await world.name.state()).holder == A


# An acquire that arrives after its release must not leave a ghost.


@pytest.mark.parametrize(
    "end", ["cancelled, free", "cancelled, held", "timed out, free", "timed out, held", "lease"]
)
async def test_acquire_that_arrives_after_its_release_leaves_no_ghost(
    world: World, end: str
) -> None:
    """Neither a lock nor a place in the queue: a tombstone refuses it.

    Cancelled: the request is stuck, its connection dies, and then the waiter leaves. Timed out:
    the connection is only stuck, so the release goes by another one. Lease: a second copy was
    granted, and the first one comes when all is over.
    """
    name, proxy, lock = world.name, world.proxy, world.locks.lock("name")
    if is_held := end.endswith("held"):
        await name.granted(A)
    late = proxy.delay_requests(0.6, sha_of("acquire"))
    if end.startswith("timed out"):
        with pytest.raises(ServerUnreachable):
            await lock.acquire(wait_timeout=0.1)
    else:
        acquiring = asyncio.create_task(lock.acquire())
        await until(lambda: late.hits)
        proxy.kill_connections("commands")
        if end == "lease":
            await (await acquiring).release()
        else:
            acquiring.cancel()
            await asyncio.wait([acquiring])
    await asyncio.sleep(1)  # The delayed request arrives.
    state = await name.state()
    assert (state.holder, state.queue) == (A if is_held else None, []), "a ghost"
    (tombstone,) = state.alive
    assert tombstone.startswith("!")


async def test_acquire_and_release_over_one_connection_need_no_tombstone(world: World) -> None:
    """Their order is enough, and the name stays on its fast path."""
    calls = counted(world.proxy)
    late = world.proxy.delay_requests(0.2, sha_of("acquire"))
    acquiring = asyncio.create_task(world.locks.lock("name").acquire())
    await until(lambda: late.hits)
    acquiring.cancel()
    with pytest.raises(asyncio.CancelledError):
        await acquiring
    await until(lambda: world.name.redis.exists(world.name.keys.fence))  # It was granted once.
    assert await leftovers(world.name.redis) == []
    assert calls() == 2, "an abandoned acquire is never sent again"


@pytest.mark.parametrize("by_hand_off", [True, False])
async def test_token_granted_twice_is_lost_and_given_back(
    world: World, *, by_hand_off: bool
) -> None:
    """By a queue that a failover brought back: the new primary does not know of the first grant.

    The holder sees by the fencing token that this is not its grant; its release frees it.
    """
    name = world.name
    lease = await world.locks.lock("name", ttl=30.0).acquire()
    await name.let_expire()
    now_ms = await name.now_ms()
    for key, score in ((name.keys.queue, 1), (name.keys.alive, now_ms + 5000)):
        await name.redis.zadd(key, {lease.owner_token: score})
        await name.redis.expire(key, 12)
    if by_hand_off:
        await name.redis.set(name.keys.lock, f"{A}/1", px=30_000)
        await name.release(A, client_id=client_id(A))
    await name.refused(D)
    state = await name.state()
    assert state.holder == lease.owner_token
    assert state.value != f"{lease.owner_token}/{lease.fencing_token}"
    with pytest.raises(LeaseLostError) as lost:
        await lease.extend()
    assert lost.value.reason is LostReason.STOLEN
    assert await lease.release() is True
    state = await name.state()
    assert (state.holder, state.queue) == (D, [])
