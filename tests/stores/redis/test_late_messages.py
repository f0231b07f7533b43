"""What arrives late or twice: hand-off messages, requests, grants after a failover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from aiodlock import Lease, LeaseLostError, LockClient, LostReason, ServerUnreachable
from tests.by_hand import A, ByHand, D, World, client_id
from tests.conftest import MakeClient
from tests.holders import hears
from tests.keys import leftovers
from tests.mutants import sha_of
from tests.private import Acquisition, NoAnswer, QueuedWait, RedisStore, _clock, _keys
from tests.proxy import ChaosProxy
from tests.until import until

pytestmark = pytest.mark.realtime  # UNCONVERTED


@asynccontextmanager
async def waiter(world: World, ttl: float) -> AsyncIterator[tuple[asyncio.Task[Lease], str]]:
    """Waits behind A, and has polled; with its owner token."""
    await world.name.granted(A)
    waiting = await world.waiter(ttl)
    (token,) = (await world.name.state()).queue
    await is_answered(world, token)
    try:
        yield waiting, token
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])
        if not waiting.cancelled():
            await waiting.result().release()


async def is_answered(world: World, token: str) -> None:
    """Until the waiter with that owner token has the answer to its last poll."""
    recipient = store_of(world.locks)._ours[token]
    assert recipient is not None
    wait = recipient._waiter
    assert isinstance(wait, QueuedWait)
    await until(lambda: wait._wake is not None and not wait._is_poked)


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


async def polled_with_a_late_answer(world: World, token: str, seconds: float) -> None:
    """Until a poll of this waiter, whose alive is 1 s, has reached the server."""
    since_ms = await world.name.now_ms()
    late = world.proxy.delay_replies(seconds, sha_of("acquire"), n=1)
    await until(lambda: late.hits)

    async def has_polled() -> bool:
        return (await world.name.state()).alive[token] > since_ms + 1_000

    await until(has_polled)


def forged(token: str) -> str:
    """A hand-off with a fencing token after which every later holder would be refused."""
    return f"{token}/{2**63 - 1} aiodlock:{{name}}"


async def deliver(name: ByHand, token: str, handed: str) -> None:
    """The message of a hand-off, now."""
    channel = _keys.inbox_of("aiodlock:", client_id(token))
    assert await name.redis.publish(channel, f"{handed} {name.keys.lock}") == 1


# A hand-off message that is delivered late must not make two holders.


async def test_message_older_than_another_grant_is_not_trusted(world: World) -> None:
    """Meanwhile its grant was over, and D got the lock: the poll that told so is newer."""
    async with waiter(world, ttl=0.3) as (waiting, token):
        world.proxy.drop_messages(1)  # for it comes later
        handed = await world.name.hand_over(A, token)
        await world.name.let_expire()
        last = (await world.name.granted(D)).fencing_token
        await until(lambda: is_queued(world.name, token))  # by timer: it was told of D's grant
        polls = counted(world.proxy)
        await deliver(world.name, token, handed)
        await until(lambda: waiting.done() or polls() >= 2)
        assert (await world.name.state()).value == f"{D}/{last}"
        assert not waiting.done(), "two holders"
        await world.name.release(D)
        assert (await waiting).fencing_token > last


async def test_message_to_one_who_may_count_as_dead_is_not_trusted(world: World) -> None:
    """The answer that says when it polled last takes longer than it counts as alive after it."""
    async with waiter(world, ttl=0.3) as (waiting, token):
        await polled_with_a_late_answer(world, token, 1.1)
        await world.name.hand_over(A, token)
        await world.name.let_expire()
        await world.name.granted(D)
        polls = counted(world.proxy)
        await until(lambda: waiting.done() or polls())
        assert not waiting.done(), "two holders"
        await world.name.release(D)
        await waiting


async def test_message_that_leaves_little_time_is_confirmed(world: World) -> None:
    """It still holds, but for less than a third of what a waiter has: it polls once more."""
    async with waiter(world, ttl=0.3) as (waiting, token):
        await polled_with_a_late_answer(world, token, 0.75)
        polls = counted(world.proxy)
        await world.name.release(A)
        await waiting
        assert polls() == 1


@pytest.mark.parametrize("when", ["after a connection was lost", "after the true one"])
async def test_forged_message_does_not_replace_the_grant(world: World, when: str) -> None:
    """The inbox may still be at a server that was left; who may subscribe has read the token."""
    async with waiter(world, ttl=30.0) as (waiting, token):
        world.proxy.drop_messages(1)
        handed = await world.name.hand_over(A, token)
        store = store_of(world.locks)
        if when == "after the true one":
            store._receive(handed)
        else:
            store._lose_link()
        store._receive(forged(token))  # before the waiter runs
        assert f"{token}/{(await waiting).fencing_token}" == handed


async def test_message_after_one_that_was_missed_changes_nothing(world: World) -> None:
    """Who read the true one keeps its token until the waiter, back in the queue, hears again."""
    async with waiter(world, ttl=0.3) as (waiting, token):
        world.proxy.drop_messages(1)
        await world.name.hand_over(A, token)
        await world.name.let_expire()
        await world.name.granted(D)
        await until(lambda: is_queued(world.name, token))
        world.proxy.kill_connections("inbox")
        await until(lambda: not hears(world.locks))
        await until(lambda: hears(world.locks))
        await until(counted(world.proxy))
        await check_forged_message_only_wakes(world, waiting, token)
        await world.name.release(D)
        assert (await waiting).fencing_token < 2**62


async def test_message_after_one_that_asks_for_a_poll_changes_nothing(world: World) -> None:
    """The scripts send such a one to who waits on: his token is no secret any more."""
    async with waiter(world, ttl=30.0) as (waiting, token):
        polls = counted(world.proxy)
        await deliver(world.name, token, f"{token}/0")
        await until(polls)
        await check_forged_message_only_wakes(world, waiting, token)
        await world.name.release(A)
        assert (await waiting).fencing_token < 2**62


async def check_forged_message_only_wakes(
    world: World, waiting: asyncio.Task[Lease], token: str
) -> None:
    """The waiter asks the server, and waits on."""
    await is_answered(world, token)
    polls = counted(world.proxy)
    await deliver(world.name, token, forged(token).partition(" ")[0])
    await until(lambda: waiting.done() or polls())
    assert not waiting.done(), "two holders"


async def test_message_in_time_starts_the_body_at_once(world: World) -> None:
    """The other side of the rules: one round trip per hand-off, and no poll to confirm it."""
    async with waiter(world, ttl=30.0) as (waiting, token):
        polls = counted(world.proxy)
        handed = await world.name.hand_over(A, token)
        lease = await waiting
        assert (polls(), f"{token}/{lease.fencing_token}") == (0, handed)
        assert 2.0 <= lease.remaining <= 6.0


async def test_message_without_a_watchdog_is_confirmed_for_the_full_ttl(world: World) -> None:
    """With `auto_extend=False` nobody else would make a hand-off last."""
    await world.name.granted(A)
    lock = world.locks.lock("name", ttl=30.0, auto_extend=False)
    waiting = asyncio.create_task(lock.acquire())
    await until(lambda: world.name.redis.exists(world.name.keys.queue))
    await is_answered(world, (await world.name.state()).queue[0])
    await world.name.release(A)
    lease = await waiting
    assert 25.0 < lease.remaining <= 30.0
    await lease.release()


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
        await deliver(world.name, token, f"{gone.token}/5")
        async with asyncio.timeout(5.0):  # not the 30 s for which it was granted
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
        store._receive(f"{A}/5")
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
    store._receive(f"{A}/5")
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
    store_of(operators)._receive(f"{A}/5")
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
    await name.redis.config_resetstat()
    calls = counted(proxy)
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

    async def all_delivered() -> bool:
        info = await name.redis.info("commandstats")
        return bool(info.get("cmdstat_evalsha", {}).get("calls", 0) == calls())

    await until(all_delivered)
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
