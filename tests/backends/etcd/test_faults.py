"""One member: late copies, watches that fail, names that are kept, crowds."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import time
from typing import Any

import pytest

from aiodlock import Lease, LockClient, NotAllowedError
from aiodlock.testing import paused
from tests.contract.cases import two, value_of, waiters
from tests.support.cancellation import cancel_at_every_step
from tests.support.holders import begin_to_hear, hears
from tests.support.internals import NoAnswer, _clock, _etcd_store, _etcd_watch
from tests.support.polling import HANG_LIMIT_S, until
from tests.support.servers.etcd import EtcdServer, EtcdWorld, b64

pytestmark = pytest.mark.deep


def store_of(locks: LockClient) -> Any:
    return locks._bound().store


async def queued(locks: LockClient) -> asyncio.Task[Lease]:
    """A waiter for "a" who sleeps, and relies on the watch."""
    await begin_to_hear(locks)
    waiting = asyncio.create_task(locks.lock("a").acquire(wait_timeout=30))
    await until(lambda: store_of(locks)._watch._following)
    return waiting


class LateCopy:
    """Takes the next write of a client away, with its connection; etcd gets it when we say so."""

    def __init__(self, locks: LockClient) -> None:
        self._etcd = store_of(locks)._etcd
        self._etcd.ask = self._ask

    async def _ask(self, call: str, body: Any, **options: Any) -> Any:
        if "request_put" not in str(body):
            return await type(self._etcd).ask(self._etcd, call, body, **options)
        del self._etcd.ask
        self._body = body
        raise NoAnswer("it is still on its way")

    async def arrive(self) -> None:
        with contextlib.suppress(NoAnswer):
            await self._etcd.ask("kv/txn", self._body)


async def test_acquire_that_arrives_after_the_release_takes_nothing(world: EtcdWorld) -> None:
    locks = await world.new()
    copy = LateCopy(locks)
    assert await (await locks.lock("a").acquire(wait_timeout=30)).release()
    await copy.arrive()
    assert await world.left() == []


async def test_extension_that_arrives_after_a_longer_one_shortens_nothing(world: EtcdWorld) -> None:
    locks = await world.new()
    async with locks.lock("a") as lease:
        copy = LateCopy(locks)
        await lease.extend(60)
        await lease.extend(600)
        await copy.arrive()
        assert min(await world.lives_s()) > 500


async def test_deadline_is_measured_from_before_the_request(world: EtcdWorld) -> None:
    locks, way = await world.behind_proxies(request_timeout=HANG_LIMIT_S)
    await (await locks.lock("a").acquire()).release()
    way.proxy.delay_replies(1, world.calls["acquire"], n=1)
    async with locks.lock("a", ttl=30, auto_extend=False) as lease:
        assert lease.remaining <= 29
        way.proxy.delay_replies(1, world.calls["extend"], n=1)
        await lease.extend()
        assert lease.remaining <= 29


async def test_release_that_was_repeated_is_no_loss(world: EtcdWorld) -> None:
    locks, way = await world.behind_proxies()
    async with locks.lock("a") as lease:
        lost = way.lose_replies("release")
    assert (lost(), lease.state, await world.left()) == (1, "released", [])


@pytest.mark.parametrize("call", [b"lease/grant", b"DESCEND", b"timetolive", b"/watch", b"LESS"])
async def test_waiter_who_loses_any_reply_gets_the_lock(world: EtcdWorld, call: bytes) -> None:
    others, (locks, way) = await world.new(), await world.behind_proxies()
    await (await locks.lock("warm up", ttl=60).acquire()).release()
    async with others.lock("a"):
        fault = way.proxy.drop_replies(matching=call, close=True)
        waiting = asyncio.create_task(locks.lock("a", auto_extend=False).acquire(wait_timeout=30))
        await until(lambda: hears(locks) and store_of(locks)._watch._following)
    async with await waiting as lease:
        assert (fault.hits, await world.value("a")) == (1, value_of(lease))
        assert min(await world.lives_s()) > 6  # More than a waiter has.
    assert await world.left() == []


async def test_every_other_call_cancelled_anywhere_leaves_nothing(world: EtcdWorld) -> None:
    locks = await world.enter_async_context(
        LockClient.from_url(world.url_at(world.port), request_timeout=30)
    )

    async def use() -> None:
        async with locks.all("a", "b") as leases:
            await leases["a"].extend(60)
            await locks.lock("a").inspect()

    async def is_empty() -> bool:
        return not await world.left()

    assert (await cancel_at_every_step(use, lambda: until(is_empty))).steps >= 5


async def test_lives_are_used_again_replaced_when_revoked_and_ended_at_last(
    world: EtcdWorld,
) -> None:
    async def lives() -> set[str]:
        return {life["ID"] for life in (await world.ask("lease/leases")).get("leases", ())}

    before, locks = await lives(), await world.new()
    for _ in range(3):
        await (await locks.lock("a").acquire()).release()
    (spare,) = await lives() - before
    await world.ask("lease/revoke", ID=spare)
    assert await (await locks.lock("a").acquire(wait_timeout=0)).release()
    await locks.aclose()
    assert await lives() <= before


async def test_what_etcd_cannot_do_is_refused_and_the_lease_stands(world: EtcdWorld) -> None:
    async with (await world.new()).lock("a") as lease:
        with pytest.raises(NotAllowedError, match="too large lease TTL"):
            await lease.extend(1e11)
        with pytest.raises(RuntimeError, match="no hand_over"):
            await lease.hand_over(within=5)
        assert await lease.extend() > 20


async def test_waiter_of_a_paused_client_keeps_nobody_out(world: EtcdWorld) -> None:
    locks = await world.new()
    lease = await locks.lock("a").acquire()
    waiting = await queued(locks)
    async with paused(locks) as other, other.lock("a").acquire(wait_timeout=0):
        assert (lease.state, waiting.done()) == ("lost", False)
    assert await (await waiting).release()


# The watch.


async def test_waiter_has_a_short_ttl_in_the_queue_and_the_full_ttl_once_granted(
    world: EtcdWorld,
) -> None:
    async def granted_ttls() -> list[int]:
        leases = [await world.ask("lease/timetolive", ID=kv["lease"]) for kv in await world.keys()]
        return [int(lease["grantedTTL"]) for lease in leases]

    others, (locks, way) = await world.new(), await world.behind_proxies(ttl=600)
    async with others.lock("a"):
        waiting = await queued(locks)
        assert await granted_ttls() == [30, 6]
    async with await waiting as lease:
        way.black_hole()  # No extension can make up for a short grant.
        ttls = await granted_ttls()
        way.heal()
        assert ttls == [600]
        assert lease.remaining > 500


@pytest.mark.parametrize("news", ["heard", "forgotten", "cut off"])
async def test_waiter_whose_key_was_deleted_is_not_handed_the_lock(
    world: EtcdWorld, news: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It begins anew, with a key that stands."""
    others, (locks, way) = await world.new(), await world.behind_proxies()
    if news == "forgotten":
        monkeypatch.setattr(_etcd_watch, "_GONE_MAX", 1)
    async with others.lock("a"):
        waiting = await queued(locks)
        way.black_hole()
        await world.ask("kv/deleterange", key=(await world.keys("a"))[1]["key"])
        way.proxy.heal(deliver=news != "cut off")
    async with await waiting as lease:
        assert await world.value("a") == value_of(lease)


@pytest.mark.parametrize("event_first", [False, True])
async def test_release_wakes_the_waiter_even_if_it_overtakes_the_poll_response(
    world: EtcdWorld, monkeypatch: pytest.MonkeyPatch, event_first: bool
) -> None:
    others, locks = await two(world)
    await begin_to_hear(locks)
    store, has_read, may_return = store_of(locks), asyncio.Event(), asyncio.Event()
    ask = store._etcd.ask

    async def delay_queue_read(call: str, body: Any, **options: Any) -> Any:
        response = await ask(call, body, **options)
        if event_first and "DESCEND" in str(body):
            has_read.set()
            await may_return.wait()
        return response

    monkeypatch.setattr(store._etcd, "ask", delay_queue_read)
    # Only an event from the watch can wake the waiter.
    monkeypatch.setattr(_clock, "poll_interval", lambda _: 600)
    monkeypatch.setattr(_etcd_watch, "_UNUSED_S", 600)
    async with others.lock("a", ttl=600):
        (holder,) = await world.keys("a")
        waiting = asyncio.create_task(locks.lock("a").acquire())
        await until(lambda: has_read.is_set() or store._watch._following)
    await until(lambda: holder["key"] in store._watch._gone)
    may_return.set()
    await until(waiting.done)
    assert await waiting.result().release()


async def test_watch_that_went_silent_costs_a_poll_and_is_given_up(
    world: EtcdWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_etcd_watch, "_UNUSED_S", 600)
    others, locks = await two(world)
    async with others.lock("a"):
        waiting = await queued(locks)
        watch = store_of(locks)._watch
        watch._request_timeout = 0.5
        users = store_of(locks)._etcd._http._connector.users
        (stream,) = (each for each, user in users.items() if user.is_stream and not user.is_done)
        stream.pause_reading()
    await (await waiting).release()
    await until(lambda: not hears(locks))
    watch._request_timeout = 30
    await begin_to_hear(locks)


async def test_watch_ends_when_nobody_waits(
    world: EtcdWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    locks = await world.new(prefix="")
    async with locks.lock("a"):
        waiting = await queued(locks)
        monkeypatch.setattr(_etcd_watch, "_UNUSED_S", 0.5)
    await (await waiting).release()
    await until(store_of(locks)._watch._task.done)


# Names that stay taken.


@pytest.mark.parametrize("ended_by", ["releaser", "waiter", "expiry"])
async def test_cooldown_ends_but_never_early(world: EtcdWorld, ended_by: str) -> None:
    ours, others = await two(world)
    started = time.monotonic()
    await (await ours.lock("a", ttl=600, hold_at_least=2.05).acquire()).release()
    cooldowns = await world.keys()
    if ended_by != "releaser":
        await ours.aclose()

    async def is_free() -> bool:
        for key in cooldowns if ended_by != "expiry" else ():
            # Reset the TTL, as a leader election does.
            await store_of(others)._etcd.ask("lease/keepalive", {"ID": key["lease"]})
        if ended_by == "waiter" and (lease := await others.lock("a").try_acquire()):
            await lease.release()
        await asyncio.sleep(0.05)
        return not await world.left()

    await until(is_free)
    assert time.monotonic() - started >= 2.05


async def test_kept_name_and_key_of_another_library_can_be_broken(world: EtcdWorld) -> None:
    lock = (await world.new()).lock("a", hold_at_least=600)
    await (await lock.acquire()).release()
    await world.ask("kv/put", key=b64("aiodlock:a/forever"))
    assert await lock.break_lock()
    assert (await lock.inspect())[:3] == (True, "forever", None)
    assert await lock.break_lock()
    assert await world.left() == []


async def test_lock_of_etcdctl_stands_in_the_same_queue(world: EtcdWorld) -> None:
    locks, life = await world.new(), await world.ask("lease/grant", TTL=30)
    async with locks.lock("a"):
        theirs = asyncio.create_task(
            world.ask("lock/lock", name=b64("aiodlock:a"), lease=life["ID"])
        )
        await until(lambda: waiters(locks, 1))
        assert not theirs.done()
    await theirs
    assert await locks.lock("a").try_acquire() is None


# Many tasks, other processes.


async def test_crowd_goes_one_by_one_over_few_connections(
    world: EtcdWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those who are too many wait in the client."""
    monkeypatch.setattr(_etcd_store, "_QUEUED_MAX", 20)
    locks, way = await world.behind_proxies()
    seen: list[tuple[int, int]] = []

    async def work() -> None:
        async with locks.lock("a") as lease:
            told = await locks.lock("a").inspect()
            assert told.fencing_token == lease.fencing_token
            seen.append((told.waiters, way.proxy.open_connections))

    await asyncio.gather(*(work() for _ in range(100)))
    assert max(map(max, seen)) < 30
    assert (await world.left(), store_of(locks)._lines) == ([], {})


async def test_releases_share_a_request_and_each_has_its_own_answer(world: EtcdWorld) -> None:
    locks, way = await world.behind_proxies()
    leases = [await locks.lock(name).acquire() for name in "abcd"]
    await world.delete("c")
    assert await asyncio.gather(*map(Lease.release, leases)) == [True, True, False, True]
    leases = [await locks.lock(name).acquire() for name in "abcd"]
    fault = way.proxy.drop_replies(matching=b"request_delete_range", close=True)
    await asyncio.gather(*map(Lease.release, leases))
    assert (fault.hits, await world.left()) == (1, [])


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_client_goes_on_after_a_fork_and_after_its_close(etcd: EtcdServer) -> None:
    locks = LockClient.from_url(etcd.url, request_timeout=30)

    async def in_child() -> None:
        async with locks, locks.lock("the child's"):
            assert await locks.lock("the parent's").try_acquire() is None

    for _ in range(2):
        async with locks, locks.lock("the parent's") as lease:
            child = multiprocessing.get_context("fork").Process(
                target=lambda: asyncio.run(in_child())
            )
            child.start()
            await asyncio.to_thread(child.join, 20)
            assert child.exitcode == 0
            assert await lease.extend() > 20
