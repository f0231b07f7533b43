"""Locks on a master that Sentinels watch: what its failover does to holders and waiters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest
from redis.asyncio import Redis

from aiodlock import LeaseLostError, LockClient, LostReason, ServerUnreachable, redispy
from aiodlock.fencing import RedisFence
from tests.support.internals import _keys
from tests.support.polling import HANG_LIMIT_S
from tests.support.processes import forking as fork_of
from tests.support.redis.keys import leftovers, ttls
from tests.support.servers import redis as topologies
from tests.support.servers.redis import Watched, ask, copied, extended, module_fixture, queued

pytestmark = pytest.mark.deep


KEY = _keys.keys_of("aiodlock:", "a").lock


@module_fixture
async def servers() -> AsyncIterator[Watched]:
    async with topologies.watched() as made:
        yield made


@pytest.fixture
async def watched(servers: Watched) -> Watched:
    """The same, well and empty, however the test before left it."""
    await set_down_after(servers, 60)  # Load on the machine must not start a failover.
    await servers.heal()
    return servers


async def set_down_after(watched: Watched, seconds: float) -> None:
    for sentinel in watched.sentinels:
        option = "down-after-milliseconds", int(seconds * 1000)
        await ask(sentinel, "SENTINEL", "SET", topologies.SERVICE, *option)


@asynccontextmanager
async def client(watched: Watched, **options: Any) -> AsyncIterator[LockClient]:
    async with watched.client() as redis, LockClient(redis, **options) as locks:
        yield locks


async def test_client_without_a_token_for_the_master_has_no_answer(watched: Watched) -> None:
    """Whatever the provider of credentials raises."""
    cloud = topologies.Cloud()
    async with watched.client(credential_provider=cloud) as redis, LockClient(redis) as locks:
        cloud.is_away = True
        with pytest.raises(ServerUnreachable, match="no token"):
            await locks.lock("a").try_acquire()
        cloud.is_away = False
        async with locks.lock("a"):
            pass


@pytest.mark.parametrize("how", ["SENTINEL FAILOVER", "SIGKILL", "SIGSTOP"])
async def test_lease_that_was_copied_outlives_the_master(watched: Watched, how: str) -> None:
    """The replica has it: the same grant goes on there, and is handed to the waiters in order."""
    order: list[int] = []

    async def queue(locks: LockClient, place: int) -> None:
        async with locks.lock("a", ttl=60).acquire(wait_timeout=30):
            order.append(place)

    quick: dict[str, Any] = {"request_timeout": 1.0}
    async with client(watched, **quick) as ours, client(watched, **quick) as others:
        async with ours.lock("a", ttl=60).acquire(wait_timeout=10) as lease:
            waiting = []
            for place, locks in enumerate([others, ours]):
                waiting.append(asyncio.create_task(queue(locks, place)))
                await queued(ours, "a", place + 1)
            master = await watched.master()
            await copied(master, await watched.replica())
            if how == "SENTINEL FAILOVER":
                await watched.fail_over()
            else:
                topologies.strike(master, how)
                await set_down_after(watched, 1)
            await watched.moved_from(master)
            await extended(lease)
            value = f"{lease.owner_token}/{lease.fencing_token}"
            assert await ask(await watched.master(), "GET", KEY) == value
            assert lease.is_held
        async with asyncio.timeout(HANG_LIMIT_S):
            await asyncio.gather(*waiting)
    assert order == [0, 1]


@pytest.mark.parametrize("how", ["SIGKILL", "SIGSTOP"])
async def test_lease_that_was_not_copied_ends_by_its_deadline(watched: Watched, how: str) -> None:
    """The new master knows nothing of it: nobody believes in it beyond its deadline.

    Another may get it as soon as the new master is there, which may be sooner: that is what a
    lock on one server with replicas cannot help, and what the fencing token is for.
    """
    ttl = 3.0
    async with client(watched) as ours, client(watched) as others:
        for locks in (ours, others):  # So that no handshake falls into the failover.
            async with locks.lock("warm").acquire(wait_timeout=10):
                pass
        master, replica = await watched.master(), await watched.replica()
        await copied(master, replica)
        # It hears nothing from now on, and the Sentinels do not know yet.
        await ask(replica, "REPLICAOF", topologies.HOST, 1)
        with pytest.raises(LeaseLostError) as lost:
            async with ours.lock("a", ttl=ttl).acquire(wait_timeout=10) as lease:
                waiting = asyncio.create_task(others.lock("a", ttl=ttl).acquire(wait_timeout=30))
                await queued(ours, "a", 1)
                topologies.strike(master, how)
                await set_down_after(watched, 1)
                await asyncio.sleep(ttl)
                lease.check()  # Raises if the block has not been cancelled yet.
                pytest.fail("the lease outlived its TTL")
        assert lost.value.reason in (
            LostReason.DELETED,
            LostReason.UNREACHABLE,
            LostReason.STOLEN,
            LostReason.LOOP_STALLED,
        )
        async with await waiting as next_lease:
            assert next_lease.fencing_token > lease.fencing_token


async def test_master_that_is_a_replica_for_a_second_loses_nobody(watched: Watched) -> None:
    """READONLY, then a master again: all that was asked is done, and nothing raised (case 075)."""
    master = await watched.master()

    async def meanwhile(*calls: Coroutine[Any, Any, Any]) -> list[Any]:
        await ask(master, "REPLICAOF", topologies.HOST, 1)
        tasks = [asyncio.create_task(call) for call in calls]
        await asyncio.sleep(1.0)
        assert not any(task.done() for task in tasks)
        await ask(master, "REPLICAOF", "NO", "ONE")
        return await asyncio.gather(*tasks)

    async with (
        client(watched, request_timeout=30) as ours,
        client(watched, request_timeout=30) as others,
    ):
        lease = await ours.lock("a", ttl=60).acquire(wait_timeout=10)
        waiting = asyncio.create_task(others.lock("a", ttl=60).acquire(wait_timeout=30))
        await queued(ours, "a", 1)
        left_s, newcomer = await meanwhile(
            lease.extend(), others.lock("b").acquire(wait_timeout=10)
        )
        assert left_s > 30
        assert lease.state == "held"
        assert await meanwhile(lease.release(), newcomer.release()) == [True, True]
        assert await (await waiting).release() is True
    async with Redis.from_url(master.url, decode_responses=True) as admin:
        assert await leftovers(admin, ignoring_tombstones=True) == []
        assert min((await ttls(admin)).values()) > 0


async def test_service_that_no_sentinel_knows_is_unreachable(watched: Watched) -> None:
    """A wrong name for the service: the error names it."""
    async with (
        watched.client("no such service") as redis,
        LockClient(redis, request_timeout=30) as locks,
    ):
        with pytest.raises(ServerUnreachable, match="no such service") as error:
            await locks.lock("a").try_acquire()
        assert "MasterNotFound" in type(error.value.__cause__).__name__


async def test_child_forked_from_a_client_on_sentinels_is_told_so(watched: Watched) -> None:
    """It has connections to the Sentinels, too, which are the parent's."""
    child, parent = await fork_of.outcome("sentinel", watched.sentinels)
    assert child.startswith("child: RuntimeError: ")
    assert "does not outlive a fork" in child
    assert parent == "parent: held"


async def test_planned_failover_moves_every_api_to_the_new_primary(watched: Watched) -> None:
    """The old primary accepts writes for about 10 s more."""
    async with watched.client() as redis, LockClient(redis) as locks, watched.client() as other:
        fence = RedisFence(other)
        async with locks.lock("before"), redispy.Lock(other, "before", timeout=60):
            pass
        old, new = await watched.master(), await watched.replica()
        await watched.fail_over()
        await watched.moved_from(old)
        await asyncio.sleep(2)  # The documented limit.
        async with locks.lock("a"), redispy.Lock(other, "b", timeout=60):
            await fence.claim_once("c")
            assert await ask(new, "EXISTS", KEY, "b", "aiodlock-fence:once:{c}") == 3
