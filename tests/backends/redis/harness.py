"""Redis and Valkey as worlds of the contract: on each sort of servers, through any client."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import pytest
from redis.asyncio import Redis, RedisCluster
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel
from redis.backoff import ConstantBackoff

from aiodlock import LockClient, NameTakenError
from aiodlock.testing import LockServer
from tests.contract.cases import two, waiters
from tests.support.internals import _keys, _source
from tests.support.polling import until
from tests.support.proxy import ChaosProxy
from tests.support.redis import keys
from tests.support.redis import traffic as wire
from tests.support.servers import redis as topologies
from tests.support.timing import assert_elapsed, is_virtual

PREFIX = "aiodlock:"

AGREED_S = 3.0
"""More than the slowest copy takes until it has what most have."""

NO_CONNECTION: Final = dict.fromkeys(
    [
        "a_lost_connection_is_made_again",
        "a_lost_reply_is_no_loss",
        "a_silent_server_cannot_delay_the_news",
    ],
    "it lives in the process: there is no connection that could fail",
)
"""Why rules do not apply in memory."""

NO_QUEUE: Final = dict.fromkeys(
    [
        "a_single_try_does_not_overtake_a_waiter",
        "a_waiter_who_leaves_is_passed_over",
        "a_waiter_who_died_is_passed_over",
        "those_who_poll_are_served_in_their_turn",
        "a_release_hands_over_to_the_first_waiter",
        "a_lease_goes_on_with_its_ticket",
        "one_run_serves_all_who_call",
    ],
    "nobody queues over a quorum, where each node would have another order: waiters try again; and "
    "it has neither tickets nor results",
)
"""Why rules do not apply to a quorum."""

Address: TypeAlias = tuple[str, int]
Remap: TypeAlias = Callable[[Address], Address]
AnyRedis: TypeAlias = Redis | RedisCluster


@dataclass
class RedisWorld:
    """A `World`, looked at through one admin for each copy of the data.

    Attributes:
        make: A client of the kind in question with those options, entered; closed at the end. Its
            way to each server is remapped, where there is a way.
        servers: Those that clients are connected to; none where there is no connection.
        users_own: What the user made, and is to close.
        scripts: Those that have other names here than the calls.
    """

    label: str
    make: Callable[..., Awaitable[LockClient]]
    admins: Sequence[AnyRedis]
    stack: AsyncExitStack
    servers: Sequence[LockServer] = ()
    users_own: list[AnyRedis] = field(default_factory=list)
    scripts: dict[str, str] = field(default_factory=dict)
    grain_s = 0.0

    async def new(self, **options: Any) -> LockClient:
        return await self.make(None, **options)

    async def behind_proxies(self) -> tuple[LockClient, Network]:
        ways = {
            server.port: await self.stack.enter_async_context(ChaosProxy(server.port))
            for server in self.servers
        }
        client = await self.make(lambda address: (address[0], ways[address[1]].port))
        return client, Network([*ways.values()], self.scripts)

    async def cut_connections(self) -> None:
        for server in self.servers:
            for kind in ("normal", "pubsub"):
                await topologies.ask(server, "CLIENT", "KILL", "TYPE", kind)

    async def value(self, name: str) -> str | None:
        """At most of the copies."""
        found = [await admin.get(key_of(name)) for admin in self.admins]
        most = max(found, key=found.count)
        return None if most is None else str(most)

    async def life_s(self, name: str) -> float:
        """On most of the copies."""
        left_ms = [int(await admin.pttl(key_of(name))) for admin in self.admins]
        return sorted(left_ms, reverse=True)[len(left_ms) // 2] / 1000

    async def lives_s(self) -> list[float]:
        await self._agreed()
        found = [await keys.ttls(_as_redis(admin), PREFIX) for admin in self.admins]
        return [ttl_ms / 1000 for ttls in found for ttl_ms in ttls.values()]

    async def left(self, *, ignoring_tombstones: bool = False) -> list[str]:
        await self._agreed()
        # A quorum gives up on a slow node, and the release then leaves a tombstone there.
        ignoring_tombstones |= len(self.admins) > 1 and not is_virtual()
        found: set[str] = set()
        for admin in self.admins:
            found.update(
                await keys.leftovers(_as_redis(admin), ignoring_tombstones=ignoring_tombstones)
            )
        return sorted(found)

    async def put(self, name: str, value: str) -> None:
        for admin in self.admins:
            await admin.set(key_of(name), value, px=30_000)

    async def delete(self, name: str) -> None:
        await self._delete(key_of(name))

    async def lose_counter(self, name: str) -> None:
        await self._delete(_keys.keys_of(PREFIX, name).fence)

    async def set_clock_back(self, name: str) -> None:
        for admin in self.admins:
            assert await admin.pexpire(key_of(name), 3_600_000)

    async def flush(self) -> None:
        """Drop every key."""
        for admin in self.admins:
            await admin.flushall()

    async def forget_scripts(self) -> None:
        """As after a restart or a failover."""
        for server in self.servers:
            await topologies.ask(server, "SCRIPT", "FLUSH")
        if not self.servers:
            for admin in self.admins:
                await admin.script_flush()

    async def _delete(self, key: str) -> None:
        await self._agreed()
        assert [await admin.delete(key) for admin in self.admins] == [1] * len(self.admins)

    async def _agreed(self) -> None:
        """Let the slower copies catch up: a quorum does not wait for them."""

        async def agree() -> bool:
            found = [set(await keys.ttls(_as_redis(admin), "")) for admin in self.admins]
            return all(each == found[0] for each in found)

        with contextlib.suppress(TimeoutError):
            if len(self.admins) > 1:
                await until(agree, AGREED_S)


@dataclass
class Network:
    """The ways from one client to all of its servers, disturbed together."""

    proxies: list[ChaosProxy]
    scripts: dict[str, str]

    def lose_replies(self, call: str) -> Callable[[], int]:
        script = self.scripts.get(call, call)
        faults = [wire.lose(proxy, script) for proxy in self.proxies]
        return lambda: sum(fault.hits for fault in faults)

    def black_hole(self) -> None:
        for proxy in self.proxies:
            proxy.black_hole()

    def heal(self) -> None:
        for proxy in self.proxies:
            proxy.heal()


def key_of(name: str) -> str:
    """The key of *name* itself."""
    return _keys.keys_of(PREFIX, name).lock


def _as_redis(admin: AnyRedis) -> Redis:
    """A client of a cluster can do what is asked of it here."""
    return admin  # type: ignore[return-value]


# The rules of Redis alone.


async def scripts_that_the_server_forgot_are_sent_again(world: RedisWorld) -> None:
    """`SCRIPT FLUSH` before each step (case 073), as after a restart or a failover."""
    ours, others = await two(world)
    await world.forget_scripts()
    lease = await ours.lock("a").acquire(wait_timeout=5)
    await world.forget_scripts()
    waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=20))
    await until(lambda: waiters(ours, 1))
    await world.forget_scripts()
    assert await lease.extend() > 20
    await world.forget_scripts()
    assert await lease.release() is True
    next_lease = await waiting
    await world.forget_scripts()
    assert await others.lock("a").break_lock() is True
    assert await next_lease.release() is False
    assert await world.left() == []


async def a_key_that_is_no_lock_is_left_alone(world: RedisWorld) -> None:
    """`NameTakenError` from every call, at once; what stands there stays."""
    locks = await world.new()
    for admin in world.admins:
        assert await admin.rpush(key_of("a"), "not a lock") == 1
    lock = locks.lock("a")
    started_at = time.monotonic()
    calls = (functools.partial(lock.acquire, wait_timeout=20), lock.try_acquire, lock.inspect)
    for call in (*calls, lock.break_lock):
        with pytest.raises(NameTakenError) as error:
            await call()
        assert error.value.name == "a"
    assert_elapsed(started_at)
    assert await world.left() == [key_of("a")]


async def a_closed_client_leaves_the_users_own_alone(world: RedisWorld) -> None:
    """Leases are given back, waiters are told, and what the user made still works."""
    ours, others = await two(world)
    lease = await ours.lock("a").acquire(wait_timeout=5)
    waiting = asyncio.create_task(others.lock("a").acquire())
    await until(lambda: waiters(ours, 1))
    await others.aclose()
    with pytest.raises(RuntimeError, match="closed"):
        await waiting
    await ours.aclose()
    assert lease.state == "released"
    assert await world.left() == []
    for users in world.users_own:
        assert await users.ping()


REDIS_RULES: Final = (
    scripts_that_the_server_forgot_are_sent_again,
    a_key_that_is_no_lock_is_left_alone,
    a_closed_client_leaves_the_users_own_alone,
)


# How each sort of store is opened, empty.


@asynccontextmanager
async def world_of(
    new_redis: Callable[[Remap | None], Awaitable[AnyRedis]],
    admin: AnyRedis,
    *servers: LockServer,
    label: str = "one server",
) -> AsyncIterator[RedisWorld]:
    """Of clients that users make themselves, and close."""
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(admin)
        users_own: list[AnyRedis] = []

        async def make(remap: Remap | None, **options: Any) -> LockClient:
            users_own.append(await stack.enter_async_context(await new_redis(remap)))
            return await stack.enter_async_context(LockClient(users_own[-1], **options))

        world = RedisWorld(label, make, [admin], stack, servers, users_own)
        await world.flush()
        yield world


def admin_of(server: LockServer, db: int = 0) -> Redis:
    """Looks at *server* from outside; its own connection may be dropped like all others."""
    retry = Retry(ConstantBackoff(0.01), 3)
    return Redis.from_url(server.url, db=db, decode_responses=True, retry=retry)


def _remapped(remap: Remap | None, address: Address) -> Address:
    return remap(address) if remap else address


def on_server(server: LockServer) -> AbstractAsyncContextManager[RedisWorld]:
    """`Redis(host=..., port=...)` of the user's."""

    async def new(remap: Remap | None) -> Redis:
        host, port = _remapped(remap, (topologies.HOST, server.port))
        return Redis(host=host, port=port)

    return world_of(new, admin_of(server), server)


def on_cluster(cluster: topologies.Cluster) -> AbstractAsyncContextManager[RedisWorld]:
    """`RedisCluster` of three nodes."""

    async def new(remap: Remap | None) -> RedisCluster:
        return cluster.client(address_remap=remap)

    admin = cluster.client(decode_responses=True)
    return world_of(new, admin, *cluster.nodes, label="a cluster")


@asynccontextmanager
async def on_sentinels(watched: topologies.Watched) -> AsyncIterator[RedisWorld]:
    """`Sentinel(...).master_for(...)`."""
    async with AsyncExitStack() as stack:

        async def new(remap: Remap | None) -> Redis:
            client = await stack.enter_async_context(watched.client())
            sentinels: Sentinel = client.connection_pool.sentinel_manager  # type: ignore[attr-defined]
            discover = sentinels.discover_master

            async def discover_master(service: str) -> Address:
                return _remapped(remap, await discover(service))

            sentinels.discover_master = discover_master  # type: ignore[assignment]
            return client

        master = await watched.master()
        yield await stack.enter_async_context(
            world_of(new, admin_of(master), master, label="Sentinel")
        )


@asynccontextmanager
async def on_quorum(servers: Sequence[LockServer]) -> AsyncIterator[RedisWorld]:
    """`LockClient.quorum([Redis(...), ...])`."""
    async with AsyncExitStack() as stack:
        admins = [await stack.enter_async_context(admin_of(server)) for server in servers]
        users_own: list[AnyRedis] = []

        async def make(remap: Remap | None, **options: Any) -> LockClient:
            addresses = [_remapped(remap, (topologies.HOST, server.port)) for server in servers]
            nodes = [
                await stack.enter_async_context(Redis(host=host, port=port))
                for host, port in addresses
            ]
            users_own.extend(nodes)
            return await stack.enter_async_context(LockClient.quorum(nodes, **options))

        scripts = {"extend": "confirm"}
        label = f"a quorum of {len(servers)}"
        world = RedisWorld(label, make, admins, stack, servers, users_own, scripts)
        await world.flush()
        yield world


@asynccontextmanager
async def in_memory(nodes: int = 1) -> AsyncIterator[RedisWorld]:
    """`memory://<word>`, whose clients share one memory; or a quorum of so many."""
    urls = [f"memory://world {number}" for number in range(nodes)]
    async with AsyncExitStack() as stack:

        async def make(_: None, **options: Any) -> LockClient:
            locks = (
                LockClient.from_url(urls[0], **options)
                if nodes == 1
                else LockClient.quorum(urls, **options)
            )
            return await stack.enter_async_context(locks)

        admins = [await _admin_of_memory(url, stack) for url in urls]
        world = RedisWorld("memory" if nodes == 1 else "a quorum in memory", make, admins, stack)
        await world.flush()
        yield world


async def _admin_of_memory(url: str, stack: AsyncExitStack) -> AnyRedis:
    """Keeps the memory alive, and looks at it from outside."""
    keeper: Any = await stack.enter_async_context(_source.of_url(url))
    server = keeper.connection_pool.connection_kwargs["server"]
    admin: AnyRedis = await stack.enter_async_context(
        type(keeper)(server=server, decode_responses=True)
    )
    return admin
