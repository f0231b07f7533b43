"""The scripts in odd worlds: lost keys, stepping clocks, foreign values, numbers at a limit."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from redis.asyncio import Redis
from redis.crc import key_slot
from redis.exceptions import ResponseError

from aiodlock import LeaseLostError, LockClient, LostReason, NameTakenError
from aiodlock.testing import LockServer
from tests.conftest import MakeClient
from tests.support.holders import begin_to_hear
from tests.support.internals import TTL_MAX_S, _keys
from tests.support.polling import until
from tests.support.redis.keys import leftovers, ttls
from tests.support.redis.script_driver import A, B, ByHand, C, D, client_id
from tests.support.servers import redis as topologies
from tests.support.timing import Countdown

TOMBSTONE_MS = 60_000


# No script ever shortens the life of the lock's key.


@pytest.mark.realtime
async def test_nothing_shortens_the_lock(name: ByHand) -> None:
    """Neither its owner with a smaller ttl, nor anybody else; answers tell what is really left."""
    countdown = Countdown()
    fencing_token = (await name.granted(A, ttl_ms=30_000)).fencing_token
    grant = await name.granted(A, ttl_ms=500)
    assert countdown.matches(grant.ttl_left_ms, 30_000)
    left_ms = await name.extend(f"{A}/{fencing_token}", ttl_ms=500)
    assert isinstance(left_ms, int)
    assert countdown.matches(left_ms, 30_000)
    refusal = await name.refused(B, ttl_ms=500, alive_ms=1000)
    assert countdown.matches(refusal.ttl_left_ms, 30_000)
    await name.refused(C, ttl_ms=500, alive_ms=0)
    await name.release(B)
    await name.release(D, tombstone=True)
    assert countdown.matches((await name.state()).ttls_ms["lock"], 30_000)


@pytest.mark.realtime
async def test_nothing_shortens_a_hand_off(name: ByHand) -> None:
    """A waiter with a small ttl was handed a lock for 6 s: its poll leaves it at that."""
    countdown = Countdown()
    await name.granted(A)
    await name.refused(B, ttl_ms=500)
    await name.release(A)
    assert countdown.matches((await name.granted(B, ttl_ms=500)).ttl_left_ms, 6_000)
    assert countdown.matches((await name.state()).ttls_ms["lock"], 6_000)


@pytest.mark.realtime
async def test_lock_asked_with_a_larger_ttl_lives_longer(name: ByHand) -> None:
    """By poll and by extension; one that somebody made persistent gets its ttl back."""
    countdown = Countdown()
    fencing_token = (await name.granted(A, ttl_ms=30_000)).fencing_token
    assert (await name.granted(A, ttl_ms=60_000)).ttl_left_ms == 60_000
    assert countdown.matches((await name.state()).ttls_ms["lock"], 60_000)
    assert await name.extend(f"{A}/{fencing_token}", ttl_ms=90_000) == 90_000
    assert countdown.matches((await name.state()).ttls_ms["lock"], 90_000)
    await name.redis.persist(name.keys.lock)
    assert await name.extend(f"{A}/{fencing_token}", ttl_ms=30_000) == 30_000
    await name.redis.persist(name.keys.lock)
    assert (await name.granted(A, ttl_ms=30_000)).ttl_left_ms == 30_000
    assert countdown.matches((await name.state()).ttls_ms["lock"], 30_000)


async def test_lease_extended_by_less_than_it_has_keeps_its_deadline(
    name: ByHand, locks: LockClient
) -> None:
    """A whole client: what it is told is what is really left, also by a lock with a small ttl."""
    countdown = Countdown()
    async with locks.lock("name", ttl=30.0) as lease:
        assert await lease.extend(0.5) > 29.69
        assert await locks.lock("name", ttl=0.5).try_acquire() is None
        assert lease.remaining > 29.69
        assert countdown.matches((await name.state()).ttls_ms["lock"], 30_000)
        assert await lease.extend(60.0) > 59.39
        assert countdown.matches((await name.state()).ttls_ms["lock"], 60_000)


@pytest.mark.parametrize("waiters", [0, 1])
@pytest.mark.realtime
async def test_body_whose_key_was_deleted_is_told_so_whoever_waits(
    name: ByHand, locks: LockClient, waiters: int
) -> None:
    """Its own release hands the free lock on; that is nobody's theft."""
    with pytest.raises(LeaseLostError) as lost:
        async with locks.lock("name", ttl=30.0):
            for _ in range(waiters):
                await name.refused(B)
            await name.let_expire()
    assert lost.value.reason is LostReason.DELETED
    assert (await name.state()).holder == (B if waiters else None)


@pytest.mark.realtime
async def test_extension_of_what_is_gone_creates_nothing(name: ByHand) -> None:
    fencing_token = (await name.granted(A)).fencing_token
    await name.let_expire()
    assert await name.extend(f"{A}/{fencing_token}") is None
    assert (await name.state()).value is None


async def test_waiters_of_different_ttl_share_a_queue(name: ByHand) -> None:
    """One of ttl 30 (alive 6 s), one of ttl 0.5 (alive 1 s): none shortens the other's life."""
    countdown = Countdown()
    await name.granted(A)
    await name.refused(B)
    before = (await name.state()).alive[B]
    await name.refused(C, ttl_ms=500, alive_ms=1_000)
    state = await name.state()
    assert (state.queue, state.alive[B]) == ([B, C], before)
    assert countdown.matches(state.alive[C] - await name.now_ms(), 1_000)
    for holder, waiter, life_ms in ((A, B, 6_000), (B, C, 1_000)):
        await name.hand_over(holder, waiter)
        assert countdown.matches((await name.state()).ttls_ms["lock"], life_ms)


# A clock that stepped, keys that were evicted.


@pytest.mark.realtime
async def test_liveness_far_ahead_is_cut_to_six_seconds(name: ByHand) -> None:
    """Of the head: the clock stepped back since it polled. Those behind it are not looked at."""
    countdown = Countdown()
    await name.granted(A)
    await name.refused(B)
    await name.refused(C)
    far_ms = await name.now_ms() + 3_600_000
    await name.redis.zadd(name.keys.alive, {B: far_ms, C: far_ms, f"!{A}": far_ms})
    await name.refused(D, alive_ms=1_000)
    state = await name.state()
    assert countdown.matches(state.alive[B] - await name.now_ms(), 6_000)
    assert state.alive[C] == far_ms
    assert state.alive[f"!{A}"] == far_ms, "a tombstone is no waiter"
    await name.release(B)
    await name.hand_over(A, C)
    assert countdown.matches((await name.state()).ttls_ms["lock"], 6_000)


@pytest.mark.parametrize("evicted", ["lock", "fence", "queue", "alive"])
@pytest.mark.realtime
async def test_name_with_one_key_evicted_goes_on(name: ByHand, evicted: str) -> None:
    """Waiters are granted in their order, tokens grow, nothing stays behind."""
    grants = [(await name.granted(A)).fencing_token]
    await name.refused(B)
    await name.refused(C)
    await name.redis.delete(getattr(name.keys, evicted))
    for waiter in (B, C):  # as each does by timer
        await name.acquire(waiter)
    assert (await name.state()).queue == ([C] if evicted == "lock" else [B, C])
    await name.release(A)
    for holder in (B, C):
        state = await name.state()
        assert state.holder == holder
        grants.append(int(str(state.value).rpartition("/")[2]))
        assert min(state.ttls_ms.values()) > 0
        await name.release(holder)
    assert grants == sorted(set(grants))
    assert await leftovers(name.redis) == []


# Tombstones.


@pytest.mark.realtime
async def test_tombstone_refuses_its_acquisition_only(name: ByHand) -> None:
    """For a minute, free or held; it is no waiter, and gets no hand-off."""
    countdown = Countdown()
    await name.release(B, tombstone=True)
    state = await name.state()
    assert countdown.matches(state.alive[f"!{B}"] - await name.now_ms(), TOMBSTONE_MS)
    assert countdown.matches(state.ttls_ms["alive"], TOMBSTONE_MS)
    assert await name.acquire(B) is None
    assert await name.acquire(B, alive_ms=0) is None
    assert (await name.state()).value is None
    await name.granted(A)
    assert await name.acquire(B) is None
    refusal = await name.refused(C)
    assert (refusal.place, refusal.waiters) == (0, 1)
    await name.release(C)
    assert await name.release(A) == (True, None)
    state = await name.state()
    assert (state.value, state.queue, list(state.alive)) == (None, [], [f"!{B}"])


@pytest.mark.realtime
async def test_tombstone_outlives_the_polls_of_others(name: ByHand) -> None:
    """`alive` keeps its longer life, the tombstone its place in it."""
    countdown = Countdown()
    await name.granted(A)
    await name.release(B, tombstone=True)
    for waiter in (C, D) * 3:
        await name.refused(waiter, alive_ms=1_000)
    await name.release(C)
    assert countdown.matches((await name.state()).ttls_ms["alive"], TOMBSTONE_MS)
    assert await name.acquire(B) is None


@pytest.mark.realtime
async def test_tombstone_is_purged_when_its_minute_is_over(name: ByHand) -> None:
    """By the next poll of anybody; one that is not over stays."""
    await name.granted(A)
    await name.release(B, tombstone=True)
    await name.release(D, tombstone=True)
    await name.let_die(f"!{B}")
    await name.refused(C)
    assert sorted((await name.state()).alive) == [f"!{D}", C]


# Bounds.


@pytest.mark.realtime
async def test_purge_takes_fifty_at_a_time(name: ByHand) -> None:
    """Of dead waiters and of old tombstones alike, so that no call blocks the server for long."""
    await name.granted(A)
    dead = [f"{B}{n}" for n in range(125)]
    past_ms = await name.now_ms() - 1
    await name.redis.zadd(name.keys.queue, {token: n for n, token in enumerate(dead, 1)})
    await name.redis.zadd(name.keys.alive, dict.fromkeys(dead, past_ms))
    await name.refused(C)
    assert (await name.state()).queue == [*dead[50:], C]
    await name.refused(C)
    await name.refused(C)
    assert (await name.state()).queue == [C]
    await name.redis.zadd(name.keys.alive, {f"!{token}": past_ms for token in dead})
    await name.refused(C)
    assert len((await name.state()).alive) == 75 + 1
    await name.refused(C)
    await name.refused(C)
    assert list((await name.state()).alive) == [C]


# Numbers.


@pytest.mark.parametrize("last", [2**31, 2**32 + 1, 10**15 + 1, 2**52 + 1, 2**53 - 20])
@pytest.mark.realtime
async def test_fencing_tokens_are_exact(name: ByHand, last: int) -> None:
    """Where Lua's `..` would cut digits: in replies, in the key, in what a release names."""

    async def in_the_key() -> int:
        return int(str((await name.state()).value).rpartition("/")[2])

    await name.redis.set(name.keys.fence, last, ex=86_400)
    now_us = await name.now_ms() * 1000
    first = (await name.granted(A)).fencing_token
    if last > now_us:
        assert first == last + 1
    else:
        assert now_us < first < (await name.now_ms() + 1) * 1000
    await name.redis.set(name.keys.fence, 2**53 - 20, ex=86_400)
    assert (await name.granted(A)).fencing_token == await in_the_key() == first
    await name.refused(B)
    await name.refused(C)
    assert (await name.release(A))[1] == f"{B}/{2**53 - 19}"
    assert (await name.granted(B)).fencing_token == await in_the_key() == 2**53 - 19
    await name.let_expire()
    assert (await name.refused(D)).value == f"{C}/{2**53 - 18}"
    await name.let_expire()
    assert (await name.granted(D)).fencing_token == await in_the_key() == 2**53 - 17
    await name.release(D)
    assert (await name.granted(A)).fencing_token == await in_the_key() == 2**53 - 16


@pytest.mark.parametrize("ttl_ms", [10, 2**31 + 1, int(TTL_MAX_S * 1000)])
@pytest.mark.realtime
async def test_ttl_at_its_limits_is_exact(name: ByHand, ttl_ms: int) -> None:
    """From the smallest that is allowed to the largest: set, told, extended, confirmed."""
    countdown = Countdown()
    grant = await name.granted(A, ttl_ms=ttl_ms)
    assert (grant.ttl_left_ms, grant.already) == (ttl_ms, False)
    assert countdown.matches(max(0, await name.redis.pttl(name.keys.lock)), ttl_ms)
    if ttl_ms > 10:  # The smallest may have expired.
        value = f"{A}/{grant.fencing_token}"
        assert await name.extend(value, ttl_ms=ttl_ms) == ttl_ms
        assert countdown.matches((await name.granted(A, ttl_ms=ttl_ms)).ttl_left_ms, ttl_ms)
        assert countdown.matches((await name.refused(B)).ttl_left_ms, ttl_ms)


# Keys that hold something else.


@pytest.mark.parametrize("key", ["lock", "fence", "queue", "alive"])
@pytest.mark.parametrize("held", [True, False])
@pytest.mark.realtime
async def test_key_of_another_type_is_refused_and_left_alone(
    name: ByHand, make_client: MakeClient, key: str, *, held: bool
) -> None:
    """A `NameTakenError` for whoever acquires; nothing is written, above all no key without ttl."""
    if held:
        await name.redis.set(name.keys.lock, "somebody's", px=30_000)
    wrong_key = getattr(name.keys, key)
    await name.redis.delete(wrong_key)
    await name.redis.rpush(wrong_key, "not a lock's")
    locks = make_client()
    lock = locks.lock("name", wait_timeout=30)
    for acquire in (lock.acquire, lock.try_acquire):
        with pytest.raises(NameTakenError, match="'name'"):
            await acquire()
    await locks.aclose()  # what it finishes in the background is done
    assert await name.redis.lrange(wrong_key, 0, -1) == ["not a lock's"]
    expected = {name.keys.lock} if held and key != "lock" else set()
    others_ms = await ttls(name.redis)
    del others_ms[wrong_key]
    assert set(others_ms) - {name.keys.fence} == expected
    assert min(others_ms.values(), default=1) > 0, "without a ttl"


@pytest.mark.parametrize("key", ["fence", "queue", "alive"])
@pytest.mark.realtime
async def test_release_beside_a_key_of_another_type_frees_the_lock(name: ByHand, key: str) -> None:
    """What stands in a side key is no reason to hold the lock until its ttl is over."""
    await name.granted(A)
    await name.redis.delete(getattr(name.keys, key))
    await name.redis.rpush(getattr(name.keys, key), "not a lock's")
    with suppress(ResponseError):  # it may tell of what it found
        await name.release(A)
    assert await name.redis.get(name.keys.lock) is None


# Locks of other libraries.


@pytest.mark.realtime
async def test_foreign_lock_is_opaque(name: ByHand) -> None:
    """Refused with its value and its time; no release or extension of ours removes it."""
    countdown = Countdown()
    value = "6f1c:not/ours"
    for px in (None, 60_000):
        await name.redis.set(name.keys.lock, value, px=px)
        refusal = await name.refused(B)
        assert refusal.value == value
        assert (
            refusal.ttl_left_ms == -1 if px is None else countdown.matches(refusal.ttl_left_ms, px)
        )
        assert await name.release(A) == (False, value)
        assert await name.extend(f"{A}/1") == value
        assert await name.redis.get(name.keys.lock) == value
    await name.redis.delete(name.keys.lock)  # a foreign release
    assert (await name.granted(B)).already is False


# Who is told of a hand-off.


@pytest.mark.realtime
async def test_hand_off_is_told_once_and_to_its_waiter_only(name: ByHand) -> None:
    """By release and by the poll of another; not where the reply of the release tells it."""
    to_a, to_b = (_keys.inbox_of("aiodlock:", client_id(token)) for token in (A, B))
    async with name.redis.pubsub(ignore_subscribe_messages=True) as inboxes:
        await inboxes.subscribe(to_a, to_b)
        await until(lambda: name.redis.publish(to_b, "begin"))
        await name.granted(A)
        for waiter in (B, C, D):
            await name.refused(waiter)
        handed = [(to_b, await name.hand_over(A, B, client_id=client_id(A)))]
        handed.append((to_a, await name.hand_over(B, C, client_id=client_id(B))))
        await name.refused(A)
        await name.hand_over(C, D, client_id=client_id(C))
        await name.hand_over(D, A, client_id=client_id(A))  # as by break_lock of A's client
        await name.refused(B)
        await name.let_expire()
        handed.append((to_b, (await name.refused(A)).value))  # A's poll hands it to B
        await name.redis.publish(to_a, "end")
        heard: list[tuple[str, str]] = []

        async def is_all_heard() -> bool:
            if message := await inboxes.get_message():
                heard.append((message["channel"], message["data"]))
            return (to_a, "end") in heard

        await until(is_all_heard)
        expected = [(inbox, value.partition("/")[0]) for inbox, value in handed]
        assert heard == [(to_b, "begin"), *expected, (to_a, "end")]


@pytest.mark.parametrize("by_release", [True, False])
@pytest.mark.realtime
async def test_refused_channel_does_not_undo_a_hand_off(
    name: ByHand, server: LockServer, *, by_release: bool
) -> None:
    """The releasing user may not publish: the waiter holds all the same, and learns it by poll."""
    async with (
        topologies.user(server, "~aiodlock:*", "+@all") as user,
        Redis.from_url(user.url(server), decode_responses=True) as mute,
    ):
        with pytest.raises(ResponseError, match="channel"):
            await mute.publish("aiodlock:inbox:x", "message")
        muted = ByHand(mute)
        await name.granted(A)
        await name.refused(B)
        await name.refused(C)
        if by_release:
            await muted.hand_over(A, B)
        else:
            await name.let_expire()
            assert (await muted.refused(D)).value.startswith(f"{B}/")
        assert (await name.state()).queue == ([C] if by_release else [C, D])
        assert (await name.granted(B)).already is True


# Names.

NAMES = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=12) | st.text(
    "a{}%7BD25:/! \n\0", min_size=1, max_size=8
)


@settings(max_examples=300, deadline=None)
@given(NAMES, NAMES)
@example("{", "%7B")
@example("a", "a}:fence")
@example("a:queue", "a")
@example("%", "%25")
def test_two_names_never_share_a_key(one: str, other: str) -> None:
    """And all keys of one name share a slot, whatever is in it."""
    ones, others = (_keys.keys_of("aiodlock:", name) for name in (one, other))
    assert len({*ones, *others}) == (4 if one == other else 8)
    assert len({key_slot(key.encode()) for key in ones}) == 1
    assert {key.startswith("aiodlock:") for key in ones} == {True}


@pytest.mark.parametrize(
    "odd",
    ["{}", "}", "a}{b", "%7B", " two words ", "line\nbreak\r\n", "\0", "naïve ☃", "'\"\\", "*?["],
)
@pytest.mark.realtime
async def test_name_of_any_characters_is_locked_and_handed_over(
    make_client: MakeClient, redis: Redis, odd: str
) -> None:
    """The waiter belongs to another client."""
    one, other = make_client(), make_client()
    await begin_to_hear(other)
    lease = await one.lock(odd).acquire()
    waiting = asyncio.create_task(other.lock(odd).acquire())

    async def is_waited_for() -> bool:
        return (await one.lock(odd).inspect()).waiters == 1

    await until(is_waited_for)
    await lease.release()
    handed = await waiting
    assert (await one.lock(odd).inspect()).fencing_token == handed.fencing_token
    await handed.release()
    assert await leftovers(redis) == []
