"""The contract of Lock and Lease: the rules that every store keeps.

Each store has a small test file, `tests/backends/test_<store>.py`, which says how its `World` is
opened and which rules do not apply to it, with the reason. The rules know names and lives, no
keys.

Every rule runs on the virtual clock and against real servers, so it must tolerate a slow machine:

* Check durations with `assert_elapsed`, which applies upper bounds only on the virtual clock.
* Keep the default TTL of 30 s for a lease that must stay held. `frequent_renewals` and
  `poll_interval` speed up the watchdog and waiters instead.
* Use `without_polling` to prove that a notification woke a waiter.
* Use `timed_rule` only if the rule cannot avoid a race with the clock.

A pause of about 4 s is the limit: servers drop a waiter 6 s after its last poll, whatever its TTL.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol, TypeAlias, TypeVar

import pytest

from aiodlock import (
    Backoff,
    Lease,
    LeaseLostError,
    Lock,
    LockClient,
    LockInfo,
    LockTimeout,
    LostReason,
)
from tests.support.cancellation import Mode, cancel_at_every_step
from tests.support.internals import Acquisition, Refused, _client, _clock, _names, hold_of
from tests.support.polling import HANG_LIMIT_S, forever, until
from tests.support.timing import (
    RESOLUTION_S,
    assert_elapsed,
    frequent_renewals,
    is_virtual,
    poll_interval,
)

TTL_S = 0.6
"""The TTL of a lease that is meant to expire."""

SHORT_S = 0.2
"""Where it must run out, and nothing else happens meanwhile."""

RENEWAL_S = 10.0
"""The longest time between two renewals with the default TTL."""


class Network(Protocol):
    """The ways from one client to all of its servers, disturbed together."""

    def lose_replies(self, call: str) -> Callable[[], int]:
        """Lose the next reply to "acquire", "extend" or "release"; how many were can be asked."""

    def black_hole(self) -> None: ...

    def heal(self) -> None: ...


class World(Protocol):
    """An empty store: clients on it, and what somebody with all rights sees and does there."""

    @property
    def label(self) -> str:
        """What it is called in reports."""

    @property
    def grain_s(self) -> float:
        """How much later than asked, at most, the server ends what nobody renews. Never sooner."""

    async def new(self, **options: Any) -> LockClient:
        """A client with those options, entered; closed when the world ends."""

    async def behind_proxies(self) -> tuple[LockClient, Network]:
        """A client whose ways to the servers can be disturbed."""

    async def cut_connections(self) -> None:
        """Every server drops every client."""

    async def value(self, name: str) -> str | None:
        """What holds *name*; of a lease that is its `value_of`."""

    async def life_s(self, name: str) -> float:
        """For how long it will hold it at least."""

    async def lives_s(self) -> list[float]:
        """Seconds left of everything that stands there, whatever it is for."""

    async def left(self, *, ignoring_tombstones: bool = False) -> list[str]:
        """What should not be there when nobody holds or waits."""

    async def put(self, name: str, value: str) -> None:
        """Have another's value hold *name*, behind its holder's back."""

    async def delete(self, name: str) -> None:
        """Free *name* behind its holder's back."""

    async def lose_counter(self, name: str) -> None:
        """Forget the last fencing token of *name*."""

    async def set_clock_back(self, name: str) -> None:
        """What that does to *name*, which is held: it is so for an hour longer."""


def value_of(lease: Lease) -> str:
    """What holds the name while *lease* is held."""
    return _names.value_of(lease.owner_token, lease.fencing_token)


async def two(world: World) -> tuple[LockClient, LockClient]:
    """Two clients that know nothing of each other."""
    return await world.new(), await world.new()


AnyWorld = TypeVar("AnyWorld", bound=World)
Rule: TypeAlias = Callable[[AnyWorld], Awaitable[None]]

RULES: dict[str, Rule[Any]] = {}

CONNECTION_RULES: list[Rule[Any]] = []
"""Those in which the way to the server has a part: `test_kinds` runs them on kinds of clients."""

TIMED_RULES: dict[str, str] = {}
"""Rules that run against real servers only in the deep suite, with the reason."""


def rule(check: Rule[AnyWorld]) -> Rule[AnyWorld]:
    """*check* is part of the contract: it runs on every store."""
    RULES[check.__name__] = check
    return check


def connection_rule(check: Rule[AnyWorld]) -> Rule[AnyWorld]:
    """It runs on every kind of client, too."""
    CONNECTION_RULES.append(check)
    return rule(check)


def timed_rule(check: Rule[AnyWorld]) -> Rule[AnyWorld]:
    """Register a rule that races with the clock. It should still tolerate a pause of about 2 s."""
    TIMED_RULES[check.__name__] = "a long pause of the machine would fail it"
    return rule(check)


def without_polling(check: Rule[AnyWorld]) -> Rule[AnyWorld]:
    """Run a rule so that only a notification wakes a waiter that has no `wait_timeout`."""

    @functools.wraps(check)
    async def run(world: AnyWorld) -> None:
        with poll_interval(2 * HANG_LIMIT_S):
            async with asyncio.timeout(HANG_LIMIT_S):
                await check(world)

    return run


def rules(*more: Rule[Any], without: Mapping[str, str] | None = None) -> list[Any]:
    """For `parametrize`: all, and *more* of the store's own, but those *without*, with reasons."""
    left_out = without or {}
    assert left_out.keys() <= RULES.keys(), "a rule was renamed"
    chosen = [*RULES.values(), *more]
    return [
        pytest.param(rule, id=rule.__name__) for rule in chosen if rule.__name__ not in left_out
    ]


# One holder.


@connection_rule
async def one_holds_and_others_do_not(world: World) -> None:
    """Whoever comes second does not get it; another name is another lock; tokens grow."""
    ours, others = await two(world)
    async with ours.lock("a").acquire(wait_timeout=5) as first:
        assert await world.value("a") == value_of(first)
        assert await others.lock("a").try_acquire() is None
        assert await ours.lock("a").try_acquire() is None
        async with others.lock("b").acquire(wait_timeout=5):
            assert first.is_held
    async with others.lock("a").acquire(wait_timeout=5) as second:
        assert second.fencing_token > first.fencing_token
    assert await world.left() == []


@rule
async def many_tasks_of_many_clients_go_one_by_one(world: World) -> None:
    """Never two inside, each as often as it asked, and tokens in the order of the grants."""
    inside = 0
    tokens: list[int] = []

    async def work(locks: LockClient) -> None:
        nonlocal inside
        for _ in range(5):
            async with locks.lock("a").acquire(wait_timeout=30) as lease:
                inside += 1
                assert inside == 1
                await asyncio.sleep(0)
                tokens.append(lease.fencing_token)
                inside -= 1

    clients = [await world.new() for _ in range(3)]
    await asyncio.gather(*(work(locks) for locks in clients for _ in range(3)))
    assert len(tokens) == 45
    assert tokens == sorted(set(tokens))
    assert await world.left() == []


@rule
async def a_single_try_neither_waits_nor_queues(world: World) -> None:
    """Held: `None` at once, and nobody stands in the queue for it."""
    ours, others = await two(world)
    async with ours.lock("a", ttl=30).acquire(wait_timeout=5):
        started_at = time.monotonic()
        assert await others.lock("a").try_acquire() is None
        assert_elapsed(started_at)
        assert await waiters(ours, 0)
    lease = await others.lock("a").try_acquire()
    assert lease is not None
    assert await lease.release() is True


@rule
@without_polling
async def a_single_try_does_not_overtake_a_waiter(world: World) -> None:
    """Free, but another waits: `None`, and that one has it now."""
    ours, others = await two(world)
    holder = await ours.lock("a", ttl=30).acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a").acquire())
    await until(lambda: waiters(ours, 1))
    await until(lambda: hears(others))
    await world.delete("a")
    freed_at = time.monotonic()
    assert await ours.lock("a").try_acquire() is None
    async with await waiting as lease:
        assert_elapsed(freed_at)
        assert await world.value("a") == value_of(lease)
        assert await holder.release() is False
        assert await world.value("a") == value_of(lease)


@rule
async def a_lock_of_another_library_is_respected(world: World) -> None:
    """What stands in the key excludes us, is shown, is not ours to free, and is waited out."""
    locks = await world.new()
    await world.put("a", "another's")
    assert await locks.lock("a").try_acquire() is None
    told = await locks.lock("a").inspect()
    assert told == LockInfo(True, "another's", told.ttl_left, None, 0)
    with poll_interval(0.05):  # Another library's release sends no notification.
        waiting = asyncio.create_task(locks.lock("a").acquire(wait_timeout=20))
        await until(lambda: waiters(locks, 1))
        assert await world.value("a") == "another's"
        await world.delete("a")
        assert await (await waiting).release() is True
    assert await world.left() == []


# Release.


@rule
async def a_release_frees_only_what_is_its_own(world: World) -> None:
    """A holder whose time ran out takes nothing of the next one's away, whatever it calls."""
    ours, others = await two(world)
    late = await ours.lock("a", ttl=SHORT_S, auto_extend=False).acquire(wait_timeout=5)
    async with others.lock("a").acquire(wait_timeout=5) as next_lease:
        assert late.state == "lost"
        with pytest.raises(LeaseLostError):
            await late.extend()
        assert await late.release() is False
        assert await world.value("a") == value_of(next_lease)
        assert await next_lease.extend() > 20
    assert await world.left() == []


@rule
async def a_release_can_be_repeated(world: World) -> None:
    """Five at once and one later: one of them did it, and none complains."""
    locks = await world.new()
    lease = await locks.lock("a").acquire(wait_timeout=5)
    released = await asyncio.gather(*(lease.release() for _ in range(5)))
    assert sorted(released) == [False] * 4 + [True]
    assert await lease.release() is False
    assert lease.state == "released"
    with pytest.raises(RuntimeError, match="released"):
        await lease.extend()
    assert await world.left() == []


@connection_rule
@without_polling
async def a_release_hands_over_to_the_first_waiter(world: World) -> None:
    """Waiters of two clients get it in the order in which they came, without a poll between."""
    ours, others = await two(world)
    order: list[str] = []

    async def queue(locks: LockClient, who: str) -> None:
        async with locks.lock("a").acquire():
            order.append(who)

    holder = await ours.lock("a").acquire(wait_timeout=5)
    tasks = []
    for place, (locks, who) in enumerate([(others, "1"), (ours, "2"), (others, "3")]):
        tasks.append(asyncio.create_task(queue(locks, who)))
        await until(functools.partial(waiters, ours, place + 1))
    await until(lambda: hears(ours) and hears(others))
    released_at = time.monotonic()
    assert await holder.release() is True
    await asyncio.gather(*tasks)
    assert_elapsed(released_at)
    assert order == ["1", "2", "3"]
    assert await world.left() == []


# Waiting.


@rule
async def a_waiter_who_leaves_is_passed_over(world: World) -> None:
    """Case 051: One is cancelled, one gives up in time: the others go on in their order."""
    ours, others = await two(world)
    order: list[str] = []

    async def queue(locks: LockClient, who: str, wait_timeout: float) -> None:
        async with locks.lock("a").acquire(wait_timeout=wait_timeout):
            order.append(who)

    holder = await ours.lock("a").acquire(wait_timeout=5)
    tasks = []
    for place, waiter in enumerate(
        [(others, "1", 20.0), (ours, "2", 20.0), (others, "3", 20.0), (ours, "4", short_timeout())]
    ):
        tasks.append(asyncio.create_task(queue(*waiter)))
        if place < 3:  # The last may be gone by then.
            await until(functools.partial(waiters, ours, place + 1))
    tasks[1].cancel()
    ends = await asyncio.gather(tasks[1], tasks[3], return_exceptions=True)
    assert [type(end) for end in ends] == [asyncio.CancelledError, LockTimeout]
    await finish_cleanup(ours)
    assert await waiters(ours, 2)
    await holder.release()
    await asyncio.gather(tasks[0], tasks[2])
    assert order == ["1", "3"]
    assert await world.left() == []


@rule
@without_polling
async def a_waiter_who_died_is_passed_over(world: World) -> None:
    """It is first in the queue and polls no more: the release goes to the one behind it."""
    ours, others = await two(world)
    holder = await ours.lock("a").acquire(wait_timeout=5)
    await dying_waiter(others, alive_s=0.6)
    waiting = asyncio.create_task(others.lock("a").acquire())
    await until(lambda: was_refused(others))
    await asyncio.sleep(0.7 + world.grain_s)  # Until the server counts it as dead.
    await until(lambda: hears(others))
    released_at = time.monotonic()
    await holder.release()
    async with await waiting:
        assert_elapsed(released_at)
    assert await world.left() == []


@connection_rule
async def a_waiter_who_is_cancelled_leaves_nothing(world: World) -> None:
    """Neither in the queue nor, when the lock comes free, in the key."""
    ours, others = await two(world)
    async with ours.lock("a").acquire(wait_timeout=5):
        waiting = asyncio.create_task(others.lock("a").acquire())
        await until(lambda: waiters(ours, 1))
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        if not is_virtual():
            await finish_cleanup(others)
        assert await waiters(ours, 0)
    assert await world.left() == []


@rule
async def an_acquire_cancelled_anywhere_leaves_nothing(world: World) -> None:
    """At each of its steps, in each way, on a free lock and on one that is handed over."""
    ours, others = await two(world)
    lock = ours.lock("a")
    handing: list[asyncio.Task[None]] = []

    async def give_up(held: Lease) -> None:
        # Not before it was refused, or is over: on a slow store it would find the lock free.
        await until(lambda: not handing or was_refused(ours))
        await given_up_soon(held.release)

    async def use() -> None:
        async with lock.acquire(wait_timeout=20):
            await asyncio.sleep(0)

    async def hand_over() -> None:
        held = await others.lock("a").acquire(wait_timeout=5)
        handing.append(asyncio.create_task(give_up(held)))

    async def free_again() -> None:
        while handing:
            await handing.pop()
        if not is_virtual():
            await finish_cleanup(ours)
        assert await world.left(ignoring_tombstones=True) == []

    for label, before in {"free": None, "handed over": hand_over}.items():
        label = f"a lock, {label}, on {world.label}"
        done = await cancel_at_every_step(use, free_again, before=before, label=label)
        assert done.runs >= done.steps * len(Mode)


@timed_rule
async def a_wait_ends_in_time_and_tells_who_holds(world: World) -> None:
    """Neither before nor long after `wait_timeout`; the place in the queue is given up."""
    ours, others = await two(world)
    async with ours.lock("a", ttl=30).acquire(wait_timeout=5) as lease:
        started_at = time.monotonic()
        with pytest.raises(LockTimeout) as error:
            await others.lock("a").acquire(wait_timeout=2)
        assert_elapsed(started_at, 2)
        assert error.value.holder == lease.holder
        assert error.value.ttl_left is not None
        assert 20 < error.value.ttl_left <= 30
        assert await others.lock("a").try_acquire(wait_timeout=short_timeout()) is None
        await finish_cleanup(others)
        assert await waiters(ours, 0)
    # The last attempt leaves a tombstone if its reply takes more than 0.1 s.
    assert await world.left(ignoring_tombstones=not is_virtual()) == []


@rule
async def those_who_poll_are_served_in_their_turn(world: World) -> None:
    """`retry=Backoff(...)` stands in the same queue as the others."""
    ours, others = await two(world)
    polling = Backoff(initial=0.02, maximum=0.05)
    order: list[str] = []

    async def queue(locks: LockClient, who: str, retry: Backoff | None) -> None:
        async with locks.lock("a", retry=retry).acquire(wait_timeout=20):
            order.append(who)

    holder = await ours.lock("a").acquire(wait_timeout=5)
    tasks = []
    for place, (locks, who, retry) in enumerate(
        [(others, "1", polling), (ours, "2", None), (ours, "3", polling), (others, "4", None)]
    ):
        tasks.append(asyncio.create_task(queue(locks, who, retry)))
        await until(functools.partial(waiters, ours, place + 1))
    await holder.release()
    await asyncio.gather(*tasks)
    assert order == ["1", "2", "3", "4"]
    assert await world.left() == []


# Time.


@rule
async def an_expiry_frees_and_is_told(world: World) -> None:
    """Without a watchdog it ends at its deadline, EXPIRED, and the head is awake then."""
    ours, others = await two(world)
    started_at = time.monotonic()
    lease = await ours.lock("a", ttl=TTL_S, auto_extend=False).acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a", ttl=30).acquire(wait_timeout=20))
    assert await lease.wait_lost() is LostReason.EXPIRED
    async with await waiting as next_lease:
        retry_s = 0 if has_queue(others) else Backoff().maximum
        assert_elapsed(started_at, TTL_S, up_to=TTL_S + retry_s)
        assert next_lease.fencing_token > lease.fencing_token
        assert await lease.release() is False
    assert await world.left() == []


@rule
async def an_extension_never_shortens(world: World) -> None:
    """Less than there is changes nothing; more is got, by the server's word too."""
    locks = await world.new()
    async with locks.lock("a", ttl=30).acquire(wait_timeout=5) as lease:
        assert await lease.extend(1) > 20
        assert await world.life_s("a") > 20
        assert await lease.extend(60) > 50
        assert await world.life_s("a") > 50
        assert await lease.extend() > 50
        assert lease.remaining > 50


@rule
async def an_extension_never_creates_a_key(world: World) -> None:
    """What is gone is gone: DELETED, and nothing stands there afterwards."""
    locks = await world.new()
    lease = await locks.lock("a", ttl=30).acquire(wait_timeout=5)
    await world.delete("a")
    with pytest.raises(LeaseLostError) as lost:
        await lease.extend()
    assert lost.value.reason is LostReason.DELETED
    assert lost.value.fencing_token == lease.fencing_token
    assert await world.value("a") is None
    assert await lease.release() is False
    assert await world.left() == []


@rule
async def a_deadline_is_never_later_than_the_keys(world: World) -> None:
    """After a grant, after extensions, after a hand-off: the server has more time than we say."""
    ours, others = await two(world)
    lease = await ours.lock("a", ttl=30).acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a", ttl=30).acquire(wait_timeout=20))
    await until(lambda: waiters(ours, 1))
    for extend in (None, lease.extend, functools.partial(lease.extend, 60)):
        if extend is not None:
            await extend()
        assert lease.remaining > 20
        await assert_key_outlives_deadline(world, lease)
    await lease.release()
    async with await waiting as handed:
        await assert_key_outlives_deadline(world, handed)


@rule
async def a_key_that_lives_too_long_is_not_believed_in(world: World) -> None:
    """The server's clock is set back, and right again: the next extension tells, and is soon."""
    locks = await world.new()
    with frequent_renewals(), pytest.raises(LeaseLostError):
        async with locks.lock("a").acquire(wait_timeout=5) as lease:
            await world.set_clock_back("a")
            for ttl in (30, 60):
                assert await lease.extend(ttl) <= ttl
            await world.delete("a")
            await forever()


@rule
async def every_key_ends_by_itself(world: World) -> None:
    """Held and waited for, handed over, released: no key is without a TTL."""
    ours, others = await two(world)
    lease = await ours.lock("a", ttl=30).acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(ours, 1))
    for _ in range(2):
        assert min(await world.lives_s()) > 0
        assert len(await world.left()) > 0
        await lease.release()
        lease = await waiting
    assert min(await world.lives_s(), default=1) > 0
    assert await world.left() == []


@rule
async def a_lease_is_bounded_by_max_hold(world: World) -> None:
    """No extension takes the key or the lease beyond `max_hold`."""
    locks = await world.new()
    started_at = time.monotonic()
    lease = await locks.lock("a", ttl=30, max_hold=60).acquire(wait_timeout=5)
    await lease.extend(300)
    assert 30 < lease.remaining <= 60
    in_transit_s = time.monotonic() - started_at + RESOLUTION_S
    assert 30 < await world.life_s("a") <= 60 + in_transit_s + world.grain_s
    if is_virtual():
        assert await lease.wait_lost() is LostReason.MAX_HOLD
        assert_elapsed(started_at, _clock.deadline(0, 60_000))
    await lease.release()
    assert await world.left() == []


@timed_rule
async def a_lease_is_extended_with_or_without_waiting(world: World) -> None:
    """The watchdog keeps a lease beyond its TTL, whether or not the holder had to wait for it."""
    ours, others = await two(world)
    ttl = 0.3 if is_virtual() else 3.0
    holder = await ours.lock("a").acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a", ttl=ttl).acquire(wait_timeout=20))
    await until(lambda: waiters(ours, 1))
    await holder.release()
    async with await waiting as handed, others.lock("b", ttl=ttl).acquire(wait_timeout=5) as direct:
        await asyncio.sleep(_clock.alive(ttl) + world.grain_s + 0.3)
        for lease in (handed, direct):
            assert lease.state == "held" if is_virtual() else lease.is_held
            assert await world.value(lease.name) == value_of(lease)
            assert await ours.lock(lease.name).try_acquire() is None


@rule
async def a_lease_has_its_full_ttl_after_waiting(world: World) -> None:
    """On the client and on the server, whichever client released the lock."""
    ours, others = await two(world)
    lease = await ours.lock("a", ttl=30).acquire()
    for locks, auto_extend in ((others, True), (ours, False), (others, True), (others, True)):
        waiting = asyncio.create_task(locks.lock("a", ttl=30, auto_extend=auto_extend).acquire())
        await until(lambda: waiters(ours, 1))
        released_at = _clock.now()
        await lease.release()
        lease = await waiting
        # An unconfirmed hand-off would last 6 s at most.
        assert hold_of(lease).deadline > released_at + 25
        assert await world.life_s("a") + _clock.now() > released_at + 25
    await lease.release()


# Loss.


@connection_rule
async def a_watchdog_keeps_what_stands_and_tells_of_what_is_gone(world: World) -> None:
    """The watchdog reports a deleted key at the next renewal, and keeps renewing other leases."""
    ours, others = await two(world)
    with frequent_renewals():
        kept = await ours.lock("kept").acquire(wait_timeout=5)
        first_deadline = hold_of(kept).deadline
        started_at = time.monotonic()
        with pytest.raises(LeaseLostError) as lost:
            async with ours.lock("gone").acquire(wait_timeout=5):
                await world.delete("gone")
                await forever()
        assert lost.value.reason is LostReason.DELETED
        assert_elapsed(started_at, up_to=RENEWAL_S)
        if is_virtual():
            await asyncio.sleep(60)
        # More than the drift allowance of 0.3 s, so the key's original TTL cannot cover it.
        await until(lambda: hold_of(kept).deadline > first_deadline + 0.5)
    assert kept.state == "held"
    await assert_key_outlives_deadline(world, kept)
    assert await world.value("kept") == value_of(kept)
    assert await others.lock("kept").try_acquire() is None
    assert await kept.release() is True
    assert await world.left() == []


@rule
async def a_thief_is_told_of_and_left_alone(world: World) -> None:
    """Another value in the key: STOLEN, and the release at the end of the block spares it."""
    locks = await world.new()
    started_at = time.monotonic()
    with frequent_renewals(), pytest.raises(LeaseLostError) as lost:
        async with locks.lock("a").acquire(wait_timeout=5) as lease:
            await world.put("a", "another's")
            await forever()
    assert lost.value.reason is LostReason.STOLEN
    assert_elapsed(started_at, up_to=RENEWAL_S)
    assert await lease.wait_lost() is LostReason.STOLEN
    assert await world.value("a") == "another's"


@rule
async def a_silent_server_cannot_delay_the_news(world: World) -> None:
    """Nothing is answered any more: the body is told at its deadline, UNREACHABLE."""
    locks, network = await world.behind_proxies()
    started_at = time.monotonic()
    with pytest.raises(LeaseLostError) as lost:
        async with locks.lock("a", ttl=TTL_S).acquire(wait_timeout=5):
            network.black_hole()
            try:
                await forever()
            finally:
                network.heal()
                assert_elapsed(started_at, _clock.deadline(0, _clock.ttl_ms(TTL_S)))
    was_paused = not is_virtual() and lost.value.reason is LostReason.LOOP_STALLED
    assert lost.value.reason is LostReason.UNREACHABLE or was_paused
    async with locks.lock("a").acquire(wait_timeout=20):
        pass
    assert await world.left(ignoring_tombstones=True) == []


@rule
async def a_lost_reply_is_no_loss(world: World) -> None:
    """The server has done it and the answer is lost, once for each call: nobody notices."""
    locks, network = await world.behind_proxies()
    lock = locks.lock("a")
    async with lock.acquire(wait_timeout=5):
        pass
    lost = network.lose_replies("acquire")
    lease = await lock.acquire(wait_timeout=5)
    assert lost() > 0
    assert await world.value("a") == value_of(lease)
    lost = network.lose_replies("extend")
    assert await lease.extend() > 20
    assert lost() > 0
    assert lease.is_held
    lost = network.lose_replies("release")
    await lease.release()
    assert lost() > 0
    assert await world.left(ignoring_tombstones=True) == []


@connection_rule
async def a_lost_connection_is_made_again(world: World) -> None:
    """The server drops every connection: the lease stands, the waiter still gets it."""
    ours, others = await two(world)
    holder = await ours.lock("a").acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(ours, 1))
    await until(lambda: hears(others))
    await world.cut_connections()
    assert await holder.extend() > 20
    assert await holder.release() is True
    async with await waiting as lease:
        assert lease.is_held
    # A waiter may have a try under way when it is cut: that leaves a tombstone.
    assert await world.left(ignoring_tombstones=True) == []


# Order.


@rule
async def fencing_tokens_grow_with_every_grant(world: World) -> None:
    """By acquisition, expiry, hand-off, a broken lock, and after the counter itself was lost."""
    ours, others = await two(world)
    first = await ours.lock("a", ttl=SHORT_S, auto_extend=False).acquire(wait_timeout=5)
    after_expiry = await others.lock("a").acquire(wait_timeout=5)
    waiting = asyncio.create_task(ours.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(others, 1))
    await after_expiry.release()
    handed = await waiting
    assert await others.lock("a").break_lock() is True
    after_break = await others.lock("a").acquire(wait_timeout=5)
    await after_break.release()
    await world.lose_counter("a")
    after_loss = await ours.lock("a").acquire(wait_timeout=5)
    tokens = [
        lease.fencing_token for lease in (first, after_expiry, handed, after_break, after_loss)
    ]
    assert tokens == sorted(set(tokens))
    assert await handed.release() is False
    assert await after_loss.release() is True
    assert await first.release() is False


# Operators.


@connection_rule
async def what_stands_is_told(world: World) -> None:
    """`inspect` names the holder of a lock, and nobody of a free one."""
    ours, others = await two(world)
    assert await others.lock("a").inspect() == LockInfo(False, None, None, None, 0)
    async with ours.lock("a", ttl=30).acquire(wait_timeout=5) as lease:
        told = await others.lock("a").inspect()
        holder = lease.holder
        assert told == LockInfo(True, holder, told.ttl_left, lease.fencing_token, 0)
        assert told.ttl_left is not None
        assert 20 < lease.remaining < told.ttl_left <= 30


@connection_rule
async def an_operator_breaks_it_for_the_next(world: World) -> None:
    """The waiter gets it; the holder learns at its next word that it is another's."""
    ours, others = await two(world)
    holder = await ours.lock("a", ttl=30).acquire(wait_timeout=5)
    waiting = asyncio.create_task(ours.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(others, 1))
    assert await others.lock("a").break_lock(fencing_token=1) is False
    assert await others.lock("a").break_lock(fencing_token=holder.fencing_token) is True
    assert (await waiting).fencing_token > holder.fencing_token
    with pytest.raises(LeaseLostError) as lost:
        await holder.extend()
    assert lost.value.reason is LostReason.STOLEN
    assert await holder.release() is False
    assert await (await waiting).release() is True


@rule
async def only_the_grant_that_was_meant_is_broken(world: World) -> None:
    """Another fencing token, or a free lock: False, and nothing has changed."""
    ours, others = await two(world)
    old = await ours.lock("a").acquire(wait_timeout=5)
    await old.release()
    assert await others.lock("a").break_lock() is False
    async with ours.lock("a").acquire(wait_timeout=5) as lease:
        assert await others.lock("a").break_lock(fencing_token=old.fencing_token) is False
        assert await world.value("a") == value_of(lease)
        assert await lease.extend() > 20
    assert await world.left() == []


# Names.


@connection_rule
async def any_name_will_do(world: World) -> None:
    """Each is a lock of its own, which others are refused, or handed; all are free at the end.

    `%7B` is what `{` is encoded as, so the two must not meet in one key.
    """
    ours, others = await two(world)
    names = ["{", "}", "{a}", "%", "%7B", "%257B", " ", "\0", "\r\n", "*", "[a-z]?", "n:queue"]
    names += ["a/b:1'\"\\$5", "e\u0301", "é", "鍵", "🔒", "a" * 512]
    leases = await asyncio.gather(*(ours.lock(name).acquire(wait_timeout=5) for name in names))
    assert [lease.name for lease in leases] == names
    assert [await world.value(name) for name in names] == [value_of(lease) for lease in leases]
    assert [await others.lock(name).try_acquire() for name in names] == [None] * len(names)
    waiting = [
        asyncio.create_task(others.lock(name).acquire(wait_timeout=20)) for name in names[:3]
    ]
    for name in names[:3]:
        await until(functools.partial(waiters, ours, 1, name=name))
    assert await asyncio.gather(*(lease.release() for lease in leases)) == [True] * len(names)
    for lease in await asyncio.gather(*waiting):
        assert await lease.release() is True
    assert await world.left() == []


@rule
async def clients_of_two_prefixes_do_not_meet(world: World) -> None:
    """The same name under each is two locks."""
    one, other = await world.new(prefix="one:"), await world.new(prefix="other:")
    async with one.lock("a").acquire(wait_timeout=5) as first:
        waiting = asyncio.create_task(one.lock("a").acquire(wait_timeout=20))
        await until(lambda: waiters(one, 1))
        async with other.lock("a").acquire(wait_timeout=5):
            assert first.is_held
            assert await waiters(other, 0)
        assert not waiting.done()
    assert await (await waiting).release() is True


# The end of a client.


@rule
async def a_closing_client_leaves_the_queue_before_it_releases(world: World) -> None:
    """Its own waiter is first, and yet another client's gets the lock that it gives back."""
    closing, others = await two(world)
    lease = await closing.lock("a").acquire(wait_timeout=5)
    own = asyncio.create_task(closing.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(others, 1))
    waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(others, 2))
    await closing.aclose()
    with pytest.raises(RuntimeError, match="closed"):
        await own
    async with await waiting as next_lease:
        assert next_lease.fencing_token > lease.fencing_token
        assert await world.value("a") == value_of(next_lease)
    assert await world.left() == []


@rule
async def a_body_in_a_closing_client_is_told_and_waited_for(world: World) -> None:
    """CLOSED; it cleans up while the lock still stands, and is released when it has left."""
    closing, others = await two(world)
    entered = asyncio.Event()
    seen: list[object] = []

    async def body() -> None:
        async with closing.lock("a").acquire(wait_timeout=5) as lease:
            entered.set()
            try:
                await asyncio.sleep(10)
            finally:
                await asyncio.sleep(0.05)
                seen.extend([await others.lock("a").try_acquire(), await world.value("a")])
                seen.append(value_of(lease))

    task = asyncio.create_task(body())
    await entered.wait()
    await closing.aclose()
    assert await world.left() == []
    with pytest.raises(LeaseLostError) as lost:
        await task
    assert lost.value.reason is LostReason.CLOSED
    assert seen[0] is None
    assert seen[1] == seen[2]


# More than a mutex.


@rule
async def a_task_enters_its_own_lock_again(world: World) -> None:
    """The same lease, until the last block is left; nobody else is let in between."""
    ours, others = await two(world)
    lock = ours.lock("a", reentrant=True)
    async with lock.acquire(wait_timeout=5) as lease:
        async with lock.acquire(wait_timeout=0) as inner:
            assert inner is lease
        assert await world.value("a") == value_of(lease)
        assert await others.lock("a").try_acquire() is None
        with pytest.raises(LockTimeout):
            await asyncio.create_task(try_for(lock, short_timeout()))
    async with others.lock("a").acquire(wait_timeout=0):
        pass
    assert await world.left() == []


async def try_for(lock: Lock, seconds: float) -> None:
    """In vain."""
    await lock.acquire(wait_timeout=seconds)


@rule
async def several_names_are_got_all_or_none(world: World) -> None:
    """In whichever order they are named; what was got in vain is given back."""
    ours, others = await two(world)
    async with others.lock("b").acquire(wait_timeout=5):
        with pytest.raises(LockTimeout):
            async with ours.all("c", "b", "a", wait_timeout=short_timeout()):
                pytest.fail("entered")
        await finish_cleanup(ours)
        assert await are_free(world, "a", "c")
    async with ours.all("c", "a", "b", wait_timeout=5) as leases:
        for name in ("a", "b", "c"):
            assert await world.value(name) == value_of(leases[name])
        waiting = asyncio.create_task(others.lock("b").acquire(wait_timeout=20))
        await until(lambda: waiters(ours, 1, name="b"))
    await (await waiting).release()
    assert await world.left(ignoring_tombstones=True) == []


async def are_free(world: World, *names: str) -> bool:
    """Whether nobody holds them."""
    return [await world.value(name) for name in names] == [None] * len(names)


@rule
async def a_name_stays_taken_for_as_long_as_was_asked(world: World) -> None:
    """By nobody, from the release on; then the waiter has it."""
    ours, others = await two(world)
    began = time.monotonic()
    with poll_interval(0.05):  # The end of the cooldown sends no notification.
        async with ours.lock("a", hold_at_least=TTL_S).acquire(wait_timeout=5) as lease:
            waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=20))
            await until(lambda: waiters(ours, 1))
            await until(lambda: hears(others))
        async with await waiting as later:
            retry_s = 0.05 if has_queue(others) else Backoff().maximum
            assert_elapsed(began, TTL_S, up_to=TTL_S + retry_s)
            assert later.fencing_token > lease.fencing_token
    assert await world.left() == []


@rule
async def a_lease_goes_on_with_its_ticket(world: World) -> None:
    """In another client: one grant after the other, with no time in between."""
    ours, others = await two(world)
    lease = await ours.lock("a").acquire(wait_timeout=5)
    ticket = await lease.hand_over(within=30)
    if is_virtual():
        await asyncio.sleep(29.9)
    assert await others.lock("a").try_acquire() is None
    async with others.adopt(ticket) as adopted:
        assert adopted.fencing_token > lease.fencing_token
        with pytest.raises(LeaseLostError) as error:
            await ours.adopt(ticket)
        assert error.value.reason is LostReason.ADOPTED
    assert await world.left() == []


@rule
async def one_run_serves_all_who_call(world: World) -> None:
    """Those who wait for it hear of its end at once, and it leaves the result."""
    clients, runs = await two(world), list[int]()

    async def work() -> int:
        runs.append(1)
        await until(lambda: waiters(clients[0], 3))
        return len(runs)

    works = [locks.once("a", keep=20)(work) for locks in clients]
    calls = [asyncio.create_task(work()) for work in works for _ in range(2)]
    assert await asyncio.gather(*calls) == [1] * 4
    assert await works[0]() == 1
    assert len(await world.left()) == 1


@rule
async def a_leader_is_seen_and_succeeded(world: World) -> None:
    """One at a time, with a larger number each time; and who asks is told."""
    ours, others = await two(world)
    async with ours.election("a", wait_timeout=5) as term:
        leader = await others.election("a").leader()
        assert leader is not None
        assert leader.number == term.number
        waiting = asyncio.create_task(number_of_a_term(others))
        await until(lambda: waiters(ours, 1))
    assert await waiting > term.number
    assert await ours.election("a").leader() is None
    assert await world.left() == []


async def number_of_a_term(locks: LockClient) -> int:
    """Stand, lead, resign."""
    async with locks.election("a", wait_timeout=20) as term:
        return term.number


@rule
async def a_job_is_run_in_turn_and_never_too_early(world: World) -> None:
    """From start to start, whoever runs it, and also where the one that ran it is gone."""
    starts: list[float] = []

    async def work(lease: Lease) -> None:
        lease.check()
        starts.append(time.monotonic())

    clients = await two(world)
    began = time.monotonic()
    instances = [asyncio.create_task(locks.run("a", work, every=SHORT_S)) for locks in clients]
    for instance in instances:
        so_many = len(starts) + 3
        await until(lambda: len(starts) >= so_many, 20)  # noqa: B023 - it is over by then
        instance.cancel()
        await asyncio.wait([instance])
    # A pause just before `work` reads the clock shortens the next gap, but never the total.
    for number, start in enumerate(starts):
        assert start - began >= number * (SHORT_S - RESOLUTION_S)
    if is_virtual():
        assert min(b - a for a, b in itertools.pairwise(starts)) >= SHORT_S - RESOLUTION_S
    for locks in clients:
        await finish_cleanup(locks)
    await until(lambda: are_free(world, "a"), 20)  # Less than the TTL.
    assert_elapsed(starts[-1], up_to=SHORT_S)
    assert await world.left(ignoring_tombstones=True) == []


@rule
async def a_shorter_job_interval_takes_effect(world: World) -> None:
    """The cooldown that an earlier deployment stored does not delay the job."""
    old, new = await two(world)
    async with old.lock("a", hold_at_least=3600):
        pass

    async def work(lease: Lease) -> None:
        job.cancel()
        await asyncio.Event().wait()

    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        job = tasks.create_task(new.run("a", work, every=0.1))


# What the rules share.


async def waiters(locks: LockClient, n: int, *, name: str = "a") -> bool:
    """Whether so many wait for it; where there is no queue, of the clients in this process."""
    told = await locks.lock(name).inspect()
    if has_queue(locks):
        return told.waiters == n
    alike = [client for client in _client._clients if client._prefix == locks._prefix]
    waits = [wait for client in alike if client._session for wait in client._session._waits]
    return sum(wait.acquisition.name == name for wait in waits) == n


def was_refused(locks: LockClient) -> bool:
    """Return whether the server has told one of the client's waiters that the lock is held."""
    return any(wait._refused for wait in locks._bound()._waits)


def short_timeout() -> float:
    """Return a `wait_timeout` that ends in `LockTimeout` if the lock is held.

    On the real clock that is a single attempt: a short wait could end before the first reply.
    """
    return 0.3 if is_virtual() else 0.0


async def finish_cleanup(locks: LockClient) -> None:
    """Wait for cleanup that a cancelled or timed-out call left running because it was slow."""
    await locks._bound().background.settle()


async def assert_key_outlives_deadline(world: World, lease: Lease) -> None:
    deadline = hold_of(lease).deadline  # Read first, because the watchdog may move it.
    left_s = await world.life_s(lease.name)
    assert 0 < deadline - _clock.now() <= left_s


def has_queue(locks: LockClient) -> bool:
    assert locks._session is not None
    return locks._session.store.has_queue


def hears(locks: LockClient) -> bool:
    """Whether the client's inbox is subscribed, if it has need of one."""
    assert locks._session is not None
    store: Any = locks._session.store
    return bool(not store.has_queue or store.hears or not getattr(store, "_listening", True))


async def dying_waiter(locks: LockClient, *, alive_s: float) -> None:
    """Somebody queues for "a" with one poll, and is never heard of again."""
    assert locks._session is not None
    tail = locks.lock("a")._kind.tail
    token = _names.owner_token(_names.holder_of("dead", _names.new_client_id()), 1) + tail
    answer = await locks._session.store.acquire(
        Acquisition("a", token, is_shared=bool(tail)),
        ttl_ms=30_000,
        alive_ms=round(alive_s * 1000),
        within=5,
    )
    assert isinstance(answer, Refused)
    assert answer.place >= 0


async def given_up_soon(release: Callable[[], Awaitable[object]]) -> None:
    """As a holder whose body takes a moment."""
    await asyncio.sleep(0.01)
    await release()
