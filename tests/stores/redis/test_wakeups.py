"""Waiters are woken: whoever frees the lock, and whatever of the news is lost on its way."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from redis.asyncio import Redis

from aiodlock import LeaseLostError, Lock, LockClient
from aiodlock.testing import LockServer, lock_server
from tests import wire
from tests.by_hand import A, ByHand, D, World, client_id
from tests.conftest import MakeClient
from tests.holders import begin_to_hear, hears
from tests.mutants import sha_of
from tests.private import _keys
from tests.proxy import ChaosProxy
from tests.until import until

pytestmark = pytest.mark.realtime  # UNCONVERTED


@asynccontextmanager
async def woken() -> AsyncIterator[None]:
    """What happens inside is no timer's doing: with ttl 30 a poll comes every 1.8 to 2 s."""
    started = time.monotonic()
    yield
    assert time.monotonic() - started < 0.9, "nobody was woken"


async def is_subscribed(redis: Redis) -> bool:
    return bool(await redis.pubsub_channels(f"{_keys.inbox_prefix('aiodlock:')}*"))


async def test_waiter_whose_message_overtakes_the_reply_is_granted_by_it(world: World) -> None:
    """It was queued, and handed the lock, before it was told that it must wait: one poll in all."""
    await world.name.granted(A)
    before = world.proxy.requests["EVALSHA"]
    late = world.proxy.delay_replies(0.3, sha_of("acquire"), n=1)
    waiting = await world.waiter()
    assert late.hits == 1
    await world.name.release(A)
    async with woken():
        lease = await waiting
    assert world.proxy.requests["EVALSHA"] - before == 1
    await lease.release()


async def test_waiter_whose_lock_is_freed_before_it_subscribed_is_woken_by_that(
    redis: Redis, proxy: ChaosProxy, make_client: MakeClient
) -> None:
    """Case 045: the release falls between the failed poll and the subscription."""
    locks = make_client(proxy.url)
    names = [ByHand(redis, f"name {n}") for n in range(10)]
    for name in names:
        await name.granted(A)
    held_back = proxy.delay_requests(1.0, b"SUBSCRIBE")
    waiting = [asyncio.create_task(locks.lock(f"name {n}", ttl=30.0).acquire()) for n in range(10)]
    await until(lambda: held_back.hits)
    assert not await is_subscribed(redis)
    # Each polls by itself with growing pauses meanwhile; nobody is told of these releases.
    await asyncio.sleep(0.9)
    for name in names:
        await name.release(A)
    await until(lambda: is_subscribed(redis))
    async with asyncio.timeout(0.4):
        leases = await asyncio.gather(*waiting)
    for lease in leases:
        await lease.release()


async def test_waiter_is_woken_where_its_address_leads_to_another_server(world: World) -> None:
    """The old one is still there, and would keep the inbox: messages come from the new one only."""
    async with lock_server() as new, Redis.from_url(new.url, decode_responses=True) as redis:
        world.proxy.server_port = new.port
        world.proxy.kill_connections("commands")
        moved = world._replace(name=ByHand(redis))
        await moved.name.granted(A)
        waiting = await moved.waiter()
        await until(lambda: is_subscribed(redis))
        async with woken():
            await moved.name.release(A)
            await (await waiting).release()


@pytest.mark.parametrize("step", [b"HELLO", b"SUBSCRIBE"])
async def test_inbox_that_connects_while_its_address_is_moved_follows(
    redis: Redis,
    proxy: ChaosProxy,
    make_client: MakeClient,
    caplog: pytest.LogCaptureFixture,
    step: bytes,
) -> None:
    """At the old server it would hear nothing but what others publish there."""
    locks = make_client(f"{proxy.url}?protocol=3")
    await ByHand(redis).granted(A)
    assert await locks.lock("name").try_acquire() is None
    connecting = proxy.delay_requests(0.3, step)
    async with lock_server() as new, Redis.from_url(new.url, decode_responses=True) as moved:
        await ByHand(moved).granted(A)
        waiting = asyncio.create_task(locks.lock("name").acquire())
        await until(lambda: connecting.hits)
        proxy.server_port = new.port
        (link,) = (one for one in await redis.client_list() if one["cmd"] == "evalsha")
        await redis.client_kill_filter(_id=link["id"])
        await until(lambda: is_subscribed(moved))
        assert not await is_subscribed(redis)
        await ByHand(moved).release(A)
        await (await waiting).release()
    assert wire.warnings_of(caplog) == []


async def test_inbox_does_not_stay_where_requests_no_longer_go(
    redis: Redis, proxy: ChaosProxy, make_client: MakeClient
) -> None:
    """It could connect to the old server; requests hung, and went to the new one a second later."""
    locks = make_client(f"{proxy.url}?protocol=3", request_timeout=4)
    await ByHand(redis).granted(A)
    waiting = asyncio.create_task(locks.lock("name").acquire())
    await until(lambda: is_subscribed(redis))
    hanging = proxy.delay_requests(3, b"HELLO")
    proxy.kill_connections()
    await until(lambda: hanging.hits)
    async with lock_server() as new, Redis.from_url(new.url, decode_responses=True) as moved:
        await ByHand(moved).granted(A)
        await asyncio.sleep(0.5)  # An inbox would subscribe now.
        proxy.server_port = new.port
        await until(lambda: is_subscribed(moved))
        assert not await is_subscribed(redis)
        await ByHand(moved).release(A)
        await (await waiting).release()


@pytest.mark.parametrize("how", ["reset", "silent"])
async def test_waiter_of_the_client_whose_release_is_not_answered_is_woken(
    world: World, how: str
) -> None:
    """No message is sent to it, for the reply names it; and the reply is lost."""
    lease = await world.locks.lock("name").acquire()
    waiting = await world.waiter()
    messages = world.proxy.drop_messages()
    if how == "reset":
        lost = world.proxy.drop_replies(1, sha_of("release"), close=True)
    else:
        lost = world.proxy.delay_replies(0.5, sha_of("release"), n=1)
        releasing = asyncio.create_task(lease.release())
        await until(lambda: lost.hits)
        releasing.cancel()  # nobody waits for the reply
    async with woken():
        if how == "reset":
            assert await lease.release() is False  # the second copy, which found it gone
        await (await waiting).release()
    assert (lost.hits, messages.hits) == (1, 0)


async def test_waiter_of_the_releasing_client_is_woken_by_the_reply(world: World) -> None:
    """And by nothing else: there is no message, and no poll."""
    lease = await world.locks.lock("name").acquire()
    waiting = await world.waiter()
    messages = world.proxy.drop_messages()
    before = world.proxy.requests["EVALSHA"]
    async with woken():
        await lease.release()
        lease = await waiting
    assert world.proxy.requests["EVALSHA"] - before == 1
    assert messages.hits == 0
    await lease.release()


@pytest.mark.parametrize("alive_ms", [0, 6_000])
async def test_head_of_a_lock_freed_by_nobody_is_woken_by_any_poll(
    world: World, alive_ms: int
) -> None:
    """The lock expired, or a foreign client deleted it; another's poll hands it to the head."""
    await world.name.granted(A)
    waiting = await world.waiter()
    await world.name.let_expire()
    async with woken():
        await world.name.refused(D, alive_ms=alive_ms)
        await (await waiting).release()


async def test_head_handed_the_lock_by_a_poll_of_its_own_client_is_woken(world: World) -> None:
    """By the reply to that poll, though the message is lost."""
    world.proxy.drop_messages()
    await world.name.granted(A)
    waiting = await world.waiter()
    await world.name.let_expire()
    async with woken():
        assert await world.locks.lock("name").try_acquire() is None
        await (await waiting).release()


@pytest.mark.parametrize("call", ["acquire", "extend", "release"])
async def test_waiter_that_holds_and_was_not_told_is_woken_by_a_reply_to_another(
    world: World, call: str
) -> None:
    """A "not mine" reply names the holder: it is a waiter of ours, so it polls."""
    world.proxy.drop_messages()
    lease = await world.locks.lock("name", ttl=30.0).acquire()
    waiting = await world.waiter()
    (token,) = (await world.name.state()).queue
    await world.name.hand_over(lease.owner_token, token)  # an operator breaks the lock
    async with woken():
        if call == "acquire":
            assert await world.locks.lock("name").try_acquire() is None
        elif call == "extend":
            with pytest.raises(LeaseLostError):
                await lease.extend()
        else:
            assert await lease.release() is False
        await (await waiting).release()
    await lease.release()


GARBAGE = {
    "nothing": "",
    "a space": " ",
    "text": "text",
    "no client id": "a:b:1/2 key",
    "no fencing token": "{token}/ key",
    "a negative fencing token": "{token}/-1 key",
    "a fencing token of 5000 digits": f"{{token}}/{'9' * 5000} key",
    "no UTF-8": b"\xff\xfe",
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE)
async def test_waiter_hears_the_next_message_after_one_that_is_garbage(
    world: World, garbage: str | bytes
) -> None:
    """Anybody may publish on an inbox: what is no hand-off changes nothing."""
    await world.name.granted(A)
    waiting = await world.waiter()
    (token,) = (await world.name.state()).queue
    if isinstance(garbage, str):
        garbage = garbage.format(token="b" + token[1:])
    channel = _keys.inbox_of("aiodlock:", client_id(token))
    assert await world.name.redis.publish(channel, garbage) == 1
    before = world.proxy.requests["EVALSHA"]
    async with woken():
        await world.name.release(A)
        lease = await waiting
    assert world.proxy.requests["EVALSHA"] == before, "woken by a poll, not by the message"
    await lease.release()


KINDS: dict[str, Callable[[LockClient], Lock]] = {
    "": lambda locks: locks.lock("name"),
    "r": lambda locks: locks.reader("name"),
    "w": lambda locks: locks.writer("name"),
    "s1": lambda locks: locks.semaphore("name", permits=1),
}


@pytest.mark.parametrize("tail", KINDS)
async def test_message_of_one_who_may_only_publish_does_nothing(
    redis: Redis, make_client: MakeClient, tail: str
) -> None:
    """He knows the holder as logs show it, and its inbox; not the owner token of any waiter."""
    ours, others = make_client(label="web"), make_client()
    await begin_to_hear(ours)
    holding = await (others.writer("name") if tail == "r" else KINDS[tail](others)).acquire()
    await redis.zadd("jobs:queue", {"job-0": 0, "job-1": 1})  # another application's
    waiting = asyncio.create_task(KINDS[tail](ours).acquire())
    await until(lambda: redis.exists("aiodlock:{name}:queue"))
    inbox = str((await redis.pubsub_channels())[0])
    for key in ("aiodlock:{name}", "jobs"):
        for number in range(200):
            forged = f"web:{inbox.rpartition(':')[2]}:{number}{tail}/{2**63 - 1} {key}"
            assert await redis.publish(inbox, forged) == 1
    await asyncio.wait((waiting,), timeout=0.2)
    assert not waiting.done(), "two holders"
    assert await redis.zrange("jobs:queue", 0, -1) == ["job-0", "job-1"]
    assert await redis.exists("jobs") == 0
    await holding.release()
    async with await waiting as lease:
        assert lease.fencing_token < 2**62


async def test_what_others_have_pushed_is_no_subscription(
    server: LockServer, redis: Redis, make_client: MakeClient, proxy: ChaosProxy
) -> None:
    """An invalidation, sent there by CLIENT TRACKING while SUBSCRIBE is on its way."""
    locks = make_client(f"{proxy.url}?protocol=3")
    late = proxy.delay_requests(0.5, b"SUBSCRIBE")
    async with (
        Redis.from_url(server.url, single_connection_client=True) as other,
        locks.lock("name"),
    ):
        waiting = asyncio.create_task(locks.lock("name").acquire())
        await until(lambda: late.hits)
        (inbox,) = (client for client in await redis.client_list() if client["cmd"] == "hello")
        await wire.command(other, "CLIENT", "TRACKING", "ON", "REDIRECT", inbox["id"], "BCAST")
        await other.set("cache", 1)
        await asyncio.sleep(0.1)
        assert not hears(locks)
        await until(lambda: hears(locks))
    await (await waiting).release()


async def test_waiter_on_a_foreign_lock_without_a_ttl_gets_it_when_it_goes(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    """Case 059: Its release wakes nobody; it is warned of, once."""
    await world.name.redis.set(world.name.keys.lock, "another library's")
    before = world.proxy.requests["EVALSHA"]
    waiting = await world.waiter(ttl=0.5)
    await until(lambda: world.proxy.requests["EVALSHA"] - before >= 4)
    assert not waiting.done()
    await world.name.let_expire()
    started = time.monotonic()
    lease = await waiting
    assert time.monotonic() - started < 1 / 3 + 0.3
    (warning,) = wire.warnings_of(caplog)
    assert "without a TTL" in warning
    assert "another library's" in warning
    await lease.release()
