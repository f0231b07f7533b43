"""The invariants of the protocol, of which the register says what breaks them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from redis.asyncio import Redis

from aiodlock import LockClient
from tests.conftest import MakeClient
from tests.support.internals import _clock
from tests.support.polling import until
from tests.support.proxy import ChaosProxy
from tests.support.redis.script_driver import ONE, OTHER, THIRD, A, B, ByHand, C, D
from tests.support.timing import RESOLUTION_S, Countdown


class Watched(ByHand):
    """After each call: every key has a TTL, no holder waits, fencing tokens grow and last a day."""

    _last = ""
    _largest = 0

    async def _call(self, script: str, keys: tuple[str, ...], *args: str) -> Any:
        reply = await super()._call(script, keys, *args)
        state = await self.state()
        assert all(ttl > 0 for ttl in state.ttls_ms.values()), f"no ttl: {state}"
        assert state.holder not in {*state.queue, *state.alive}, f"the holder waits: {state}"
        if state.value and state.value != self._last:
            self._last, before, self._largest = state.value, self._largest, fencing_token(state)
            assert before < self._largest, f"after {before}: {state}"
            assert state.ttls_ms["fence"] > 86_000_000, f"not a day: {state}"
        await self.redis.expire(self.keys.fence, 80_000)  # Until the next grant.
        return reply


def fencing_token(state: Any) -> int:
    return int(state.value.rpartition("/")[2])


@pytest.fixture
def name(name: ByHand) -> Watched:
    return Watched(name.redis)


async def queued(name: ByHand, holder: str, *waiters: str) -> None:
    """One holds, the others wait in this order."""
    await name.granted(holder)
    for place, waiter in enumerate(waiters):
        assert (await name.refused(waiter)).place == place


# 1. A key exists only with a TTL. 3. The holder is not in the queue.


@pytest.mark.realtime
async def test_every_key_has_a_ttl_and_no_holder_waits(name: Watched) -> None:
    """Case 063: After every call of every kind, on every way through the scripts."""
    await name.granted(A, ttl_ms=30_000)  # free and alone
    await name.refused(B)
    await name.refused(C)
    await name.granted(A, ttl_ms=60_000)  # asked again
    await name.extend(str((await name.state()).value))
    await name.release(A)  # handed to B
    await name.let_expire()
    await name.refused(D)  # handed to C by D's poll
    await name.let_expire()
    last = (await name.granted(D)).fencing_token  # taken by the head
    await name.refused(B)
    await name.redis.delete(name.keys.alive)
    await name.refused(C, alive_ms=0)  # B gets a new liveness by the poll of another
    await name.release(C, tombstone=True)
    await name.redis.set(name.keys.lock, f"{B}/{last + 1}", px=30_000)
    await name.redis.set(name.keys.fence, last + 1, ex=86_400)
    await name.granted(B)  # granted, and queued too, as after a failover
    await name.release(B)  # deleted
    await name.granted(A)  # taken beside a tombstone
    await name.release(A)
    new = Watched(name.redis, "nobody ever had")
    await new.release(D, tombstone=True)
    await new.granted(A, alive_ms=0)  # on the slow way, without queueing


# 2. Only its owner, its expiry or `break_lock` removes it.


@pytest.mark.realtime
async def test_only_the_owner_removes_a_lock(name: Watched) -> None:
    """Not the release, the poll or the extension of another, however alike its token is."""
    countdown = Countdown()
    token = (await name.granted(C)).fencing_token
    value = f"{C}/{token}"

    async def check(call: Awaitable[object]) -> None:
        await call
        state = await name.state()
        assert state.value == value
        assert countdown.matches(state.ttls_ms["lock"], 30_000), "another changed its life"

    for alive_ms in (0, 6_000):
        for other in (A, f"{C}3", B, "", ":"):
            await check(name.release(other, tombstone=other == B))
            await check(name.extend(f"{other}/{token}", ttl_ms=60_000))
        await check(name.extend(f"{C}/{token - 1}", ttl_ms=60_000))
        for waiter in (A, f"{ONE}:120", f"{THIRD}:3"):
            await check(name.acquire(waiter, ttl_ms=60_000, alive_ms=alive_ms))
    await name.hand_over(C, A)


@pytest.mark.realtime
async def test_owner_expiry_and_break_lock_remove_a_lock(name: Watched, locks: LockClient) -> None:
    async def is_free() -> bool:
        return (await name.state()).value is None

    await name.granted(A)
    assert await name.release(A) == (True, None)
    assert await is_free()
    await ByHand(name.redis).granted(A, ttl_ms=10)
    await until(is_free)
    await name.granted(B)
    assert await locks.lock("name").break_lock() is True
    assert await is_free()


# 4. A grant goes to the earliest live waiter; a live waiter is never overtaken.


@pytest.mark.realtime
async def test_grants_go_by_arrival(name: Watched) -> None:
    """Whoever polls, however often and in whatever order; those who went away are passed over."""
    # Case 047.
    waiters = [f"{client}:{n}" for n in (2, 3) for client in (ONE, OTHER, THIRD)]
    await queued(name, A, *waiters)
    for poller in reversed(waiters):
        await name.refused(poller)
    assert (await name.state()).queue == waiters
    await name.hand_over(A, waiters[0])
    assert await name.acquire(D, alive_ms=0) is not None
    await name.let_expire()
    await name.refused(D, alive_ms=0)  # a newcomer that does not queue, on a free lock
    assert (await name.state()).holder == waiters[1]
    await name.let_expire()
    await name.refused(D)  # a newcomer that does
    assert (await name.state()).holder == waiters[2]
    await name.let_expire()
    await name.refused(waiters[5])  # the last of all
    assert (await name.state()).holder == waiters[3]
    await name.release(waiters[4])  # it leaves
    await name.hand_over(waiters[3], waiters[5])
    assert (await name.state()).queue == [D]


@pytest.mark.realtime
async def test_newcomer_finds_the_lock_just_freed(name: Watched) -> None:
    """There is no lock and no liveness left, only a queue: still it does not overtake."""
    await queued(name, A, B)
    await name.redis.delete(name.keys.lock, name.keys.alive)
    await name.refused(C)
    assert (await name.state()).holder == B


@pytest.mark.realtime
async def test_slow_head_that_polls_keeps_its_place(name: Watched) -> None:
    """Its liveness has passed, but nobody dropped it yet: its own poll is in time."""
    await queued(name, A, B, C)
    await name.let_die(B)
    await name.refused(B)
    await name.hand_over(A, B)


@pytest.mark.realtime
async def test_clock_step_keeps_the_order(name: Watched) -> None:
    """The queue was filled before the clock stepped back an hour: newcomers still stand behind."""
    await name.granted(A)
    hour_ahead_us = (await name.now_ms() + 3_600_000) * 1000
    await name.redis.zadd(name.keys.queue, {B: hour_ahead_us})
    await name.redis.expire(name.keys.queue, 12)
    await name.refused(C)
    await name.refused(D)
    assert (await name.state()).queue == [B, C, D]


@pytest.mark.realtime
async def test_waiter_without_liveness_is_not_overtaken(name: Watched) -> None:
    """Its liveness was evicted: it counts as live, for a release and for the poll of another."""
    await queued(name, A, B, C, D)
    await name.redis.delete(name.keys.alive)
    await name.hand_over(A, B)
    await name.let_expire()
    await name.refused(D)
    assert (await name.state()).holder == C


# 5. Free with waiters lasts no longer than the next poll or release.


@pytest.mark.parametrize("by_release", [True, False])
@pytest.mark.parametrize("dead", [1, 25, 50])
@pytest.mark.realtime
async def test_dead_waiters_are_passed_over(name: Watched, dead: int, *, by_release: bool) -> None:
    """By a release, and by the poll of another; the live ones after them keep their order.

    A release that finds fifty leaves the lock free, and the next poll does the rest. The grant
    lasts for the rest of C's liveness, until C confirms it.
    """
    countdown = Countdown()
    gone = [f"{OTHER}:{n}" for n in range(2, 2 + dead)]
    await name.granted(A)
    await name.redis.zadd(name.keys.queue, {token: n for n, token in enumerate(gone, 1)})
    await name.refused(C)  # drops nobody: the first is not known to be dead yet
    await name.let_die(*gone)
    assert (await name.state()).queue == [*gone, C]
    if not by_release:
        await name.let_expire()
    elif dead < 50:
        await name.hand_over(A, C)
    else:
        assert await name.release(A) == (True, None)
    await name.refused(D)
    state = await name.state()
    assert (state.holder, state.queue, list(state.alive)) == (C, [D], [D])
    assert countdown.matches(state.ttls_ms["lock"], 6000)


@pytest.mark.realtime
async def test_free_lock_goes_to_a_waiter_at_once(name: Watched) -> None:
    """By the release that frees it, else by the next poll, whoever makes it."""
    calls: list[Callable[[ByHand], Awaitable[object]]] = [
        lambda name: name.refused(C),
        lambda name: name.refused(C, alive_ms=0),
        lambda name: name.refused(D),
        lambda name: name.granted(B),
        lambda name: name.release(A),
    ]
    for number, call in enumerate(calls):
        one = Watched(name.redis, f"{number}")
        await queued(one, A, B, C)
        if number < 4:
            await one.let_expire()
        await call(one)
        assert (await one.state()).holder == B


@pytest.mark.realtime
async def test_free_lock_goes_to_a_waiter_when_another_leaves(name: Watched) -> None:
    """The release of a waiter that gives up is a release, too, whatever its place was."""
    countdown = Countdown()
    for number, (leaves, tombstone) in enumerate([(B, False), (B, True), (D, False), (A, False)]):
        one = Watched(name.redis, f"{number}")
        await queued(one, A, B, C, D)
        await one.let_expire()
        await one.release(leaves, tombstone=tombstone)
        state = await one.state()
        assert state.holder == (C if leaves == B else B)
        assert countdown.matches(state.ttls_ms["lock"], 6000)


# 6. Fencing tokens grow strictly, in the order of grants.


@pytest.mark.parametrize("fence", ["", "is ahead of the clock", "is lost before each grant"])
@pytest.mark.realtime
async def test_fencing_tokens_grow(name: Watched, fence: str) -> None:
    """On every way to a grant; where its key expired or was evicted, the clock carries it on."""
    first = 2**52 + 1
    if fence == "is ahead of the clock":
        await name.redis.set(name.keys.fence, first - 1, ex=86_400)
    await queued(name, A, B, C)
    ways: list[Callable[[], Awaitable[object]]] = [
        lambda: name.release(A),  # handed to B
        lambda: name.refused(D),  # handed to C
        lambda: name.granted(D),  # taken by the head
        lambda: name.granted(A),  # free and alone
    ]
    for number, way in enumerate(ways, 1):
        if number > 1:
            await name.let_expire()
        if fence == "is lost before each grant":
            await name.redis.delete(name.keys.fence)
        await way()
        state = await name.state()
        assert state.fencing_token == fencing_token(state)
        assert fence != "is ahead of the clock" or state.fencing_token == first + number


# 7. After any crash of any waiters and holder, and with every message lost, a live waiter holds
#    the lock within max(ttl, alive) + 2 * poll interval + RTT.

TTL_S = 0.3
ALIVE_S = _clock.alive(TTL_S)
BOUND_S = max(TTL_S, ALIVE_S) + 2 * _clock.poll_interval(ALIVE_S) + RESOLUTION_S


async def live_waiters(
    name: ByHand, make_client: MakeClient, url: str, behind: int
) -> list[asyncio.Task[float]]:
    """Two waiters of two clients, which hear nothing; each tells when it held."""

    async def hold(locks: LockClient) -> float:
        async with locks.lock("name", ttl=TTL_S):
            return time.monotonic()

    waiting = []
    for number in range(2):
        waiting.append(asyncio.create_task(hold(make_client(url))))
        await until_queued(name, behind + number + 1)
    return waiting


async def until_queued(name: ByHand, waiters: int) -> None:
    async def are_queued() -> bool:
        return len((await name.state()).queue) == waiters

    await until(are_queued)


async def hold_in_time(waiting: list[asyncio.Task[float]], crashed_at: float) -> None:
    """The first of them does; the second, whom no message reaches, within one more interval."""
    end = crashed_at + BOUND_S + _clock.poll_interval(ALIVE_S) + RESOLUTION_S
    _, late = await asyncio.wait(waiting, timeout=end - time.monotonic())
    for waiter in late:
        waiter.cancel()
    await asyncio.wait(waiting)
    assert not late, f"{len(late)} live waiters hold nothing"
    held_after_s = [await waiter - crashed_at for waiter in waiting]
    assert held_after_s[0] <= BOUND_S
    assert held_after_s == sorted(held_after_s)


async def test_crash_of_holder_and_head(
    name: Watched, proxy: ChaosProxy, make_client: MakeClient
) -> None:
    """The holder and the two waiters at the head are gone; every message is lost."""
    lost = proxy.drop_messages()
    await queued(name, A, B, C)
    waiting = await live_waiters(name, make_client, proxy.url, behind=2)
    # As if the crash were now: each was heard of a moment ago.
    await name.redis.pexpire(name.keys.lock, int(TTL_S * 1000))
    for dead in (B, C):
        await name.acquire(dead, alive_ms=1000)
    await hold_in_time(waiting, time.monotonic())
    assert lost.hits > 0


async def test_hand_off_to_a_crashed_waiter(
    name: Watched, proxy: ChaosProxy, make_client: MakeClient
) -> None:
    """The holder lives and releases, to the two waiters at the head who are gone."""
    lost = proxy.drop_messages()
    holder = await make_client().lock("name", ttl=TTL_S).acquire()
    await name.refused(B)
    await name.refused(C)
    waiting = await live_waiters(name, make_client, proxy.url, behind=2)
    await name.refused(B, alive_ms=1000)
    await name.refused(C, alive_ms=1000)
    crashed_at = time.monotonic()
    await holder.release()
    assert (await name.state()).holder == B
    await hold_in_time(waiting, crashed_at)
    assert lost.hits > 0


# What the second round of a quorum may do to a node.


async def confirmed(name: ByHand, token: str, fencing_token: int, *, ttl_ms: int = 30_000) -> Any:
    """The ms left; or what stands in the key instead, if anything does."""
    keys = (name.keys.lock, name.keys.fence)
    return (await name._call("confirm", keys, token, str(ttl_ms), str(fencing_token)))[1]


@pytest.mark.realtime
async def test_confirmation_never_shortens_a_life(name: Watched) -> None:
    """With a shorter ttl as with a longer one, with a fencing token and without."""
    countdown = Countdown()
    for token, fencing in ((A, True), (B, False)):
        granted = await name.granted(token, ttl_ms=60_000)
        fencing_token = granted.fencing_token + 1 if fencing else 0
        for ttl_ms, expected_ms in ((1_000, 60_000), (90_000, 90_000)):
            left_ms = await confirmed(name, token, fencing_token, ttl_ms=ttl_ms)
            assert countdown.matches(left_ms, expected_ms)
            assert countdown.matches((await name.state()).ttls_ms["lock"], expected_ms)
        await name.release(token)


@pytest.mark.realtime
async def test_confirmation_makes_nothing(name: Watched) -> None:
    """What is gone stays gone; what is another's stays his, also if its token begins alike."""
    granted = await name.granted(C)
    await name.let_expire()
    assert await confirmed(name, C, granted.fencing_token + 1) is None
    state = await name.state()
    assert (state.value, state.fencing_token) == (None, granted.fencing_token)
    granted = await name.granted(C)
    before = (await name.state())._replace(ttls_ms={})
    for other in (A, B):
        assert await confirmed(name, other, granted.fencing_token + 1) == before.value
        assert (await name.state())._replace(ttls_ms={}) == before


@pytest.mark.realtime
async def test_confirmation_never_lowers_the_counter(redis: Redis) -> None:
    """A node that knows a larger one keeps it; one that knows a smaller one takes this."""
    name = ByHand(redis)  # Not watched: the number in the lock's key may fall.
    first = (await name.granted(A)).fencing_token
    for above, expected in ((9, 9), (5, 9), (10, 10)):
        await confirmed(name, A, first + above)
        state = await name.state()
        assert (state.value, state.fencing_token) == (f"{A}/{first + above}", first + expected)
        assert min(state.ttls_ms.values()) > 0
    await name.release(A)
    ahead = await name.now_ms() * 1000 + 3_600_000_000
    await name.granted(B)
    await confirmed(name, B, ahead)
    await name.release(B)
    assert (await name.granted(C)).fencing_token == ahead + 1
