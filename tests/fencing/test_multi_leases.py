"""Fences that are given the leases of a multi-lock."""

import asyncio
import contextlib
import sqlite3
import uuid

import asyncpg
import pytest

from aiodlock import StaleFenceError, sync
from aiodlock.fencing import Grant, RedisFence, SqlFence
from tests.support.polling import wait_until

pytestmark = pytest.mark.realtime

fence = SqlFence()


@pytest.fixture
def db():
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        sync.SqlFence().create_tables(connection)
        yield connection


def read_tokens(db):
    return dict(db.execute("SELECT name, token FROM aiodlock_fence"))


async def test_sql_fence_claims_and_checks_every_lease(locks, db):
    async with locks.multi_lock("b", "a") as leases:
        with db:
            await fence.claim(db, leases)
        with db:
            await fence.check(db, leases)
    assert read_tokens(db) == leases.fencing_tokens


@pytest.mark.parametrize("stale_name", ["a", "b"])
@pytest.mark.parametrize("method", ["claim", "check"])
async def test_one_stale_lease_fails_the_whole_sql_call(locks, db, method, stale_name):
    async with locks.multi_lock("a", "b") as leases:
        with db:
            if method == "check":
                await fence.claim(db, leases)
            await fence.claim(db, Grant(stale_name, leases[stale_name].fencing_token + 1))
        before = read_tokens(db)
        with pytest.raises(StaleFenceError) as caught, db:
            await getattr(fence, method)(db, leases)
    assert caught.value.name == stale_name
    assert read_tokens(db) == before


def test_blocking_fence_claims_and_checks_every_lease(db):
    blocking_fence = sync.SqlFence()
    with sync.LockClient.from_url("memory://") as locks, locks.multi_lock("b", "a") as leases:
        blocking_fence.claim(db, leases)
        blocking_fence.check(db, leases)
        assert read_tokens(db) == leases.fencing_tokens
        blocking_fence.claim(db, Grant("b", leases["b"].fencing_token + 1))
        with pytest.raises(StaleFenceError, match="'b'"):
            blocking_fence.check(db, leases)


async def test_multi_lease_with_a_released_lease_cannot_claim(locks, db, redis):
    async with locks.multi_lock("a", "b") as leases:
        await leases["b"].release()
        with pytest.raises(RuntimeError, match="'b' was released"):
            await fence.claim(db, leases)
        with pytest.raises(RuntimeError, match="'b' was released"):
            await RedisFence(redis).claim(leases)


@pytest.mark.parametrize("mapping", [{}, {"name": "a", "fencing_token": 1}])
async def test_mapping_without_leases_is_rejected(db, redis, mapping):
    """An empty one would otherwise pass without claiming anything."""
    with pytest.raises(TypeError, match="must be a Lease"):
        await fence.claim(db, mapping)
    with pytest.raises(TypeError, match="must be a Lease"):
        await fence.check(db, mapping)
    with pytest.raises(TypeError, match="must be a Lease"):
        await RedisFence(redis).claim(mapping)


async def test_leases_are_claimed_in_the_order_of_their_names(db):
    statements = []
    db.set_trace_callback(statements.append)
    await fence.claim(db, {name: Grant(name, 1) for name in "éaZ"})
    assert [each.split("'")[1] for each in statements if "INSERT" in each] == ["Z", "a", "é"]


@pytest.mark.parametrize("is_reversed", [False, True], ids=["multi-lease", "reversed mapping"])
@pytest.mark.parametrize("method", ["claim", "check"])
async def test_opposite_orders_do_not_deadlock_on_postgres(
    locks, make_client, postgres, method, is_reversed
):
    """A former holder and the current one reach the fence together.

    A third transaction locks both rows until both are waiting. In opposite orders, each would then
    get one row and wait for the other.
    """
    table = f"fence_{uuid.uuid4().hex}"
    fence = SqlFence(table)

    async def transfer(connection, call, leases):
        with contextlib.suppress(StaleFenceError):
            async with connection.transaction():
                await call(connection, leases)

    async def are_both_waiting():
        return await admin.fetchval("SELECT count(*) = 2 FROM pg_locks WHERE NOT granted")

    async with contextlib.AsyncExitStack() as stack:
        admin, first, second = [await asyncpg.connect(postgres.url) for _ in range(3)]
        for connection in (admin, first, second):
            stack.push_async_callback(connection.close)
        await fence.create_tables(admin)
        stack.push_async_callback(admin.execute, f"DROP TABLE {table}, {table}_once")
        # With another prefix, both hold the locks at once, as they would after an unnoticed loss.
        former = await stack.enter_async_context(make_client(prefix="old:").multi_lock("a", "b"))
        current = await stack.enter_async_context(locks.multi_lock("b", "a"))
        leases = {name: current[name] for name in "ba"} if is_reversed else current
        stored = former if method == "check" else {name: Grant(name, 1) for name in "ab"}
        await transfer(admin, fence.claim, stored)
        async with asyncio.TaskGroup() as tasks, admin.transaction():
            await fence.check(admin, stored)
            tasks.create_task(transfer(first, getattr(fence, method), former))
            tasks.create_task(transfer(second, fence.claim, leases))
            await wait_until(are_both_waiting)
        rows = await admin.fetch(f"SELECT name, token FROM {table}")
    assert dict(map(tuple, rows)) == current.fencing_tokens


async def test_redis_fence_claims_every_lease(locks, redis):
    fence = RedisFence(redis)
    async with locks.multi_lock("b", "a") as leases:
        await fence.claim(leases)
        for name in "ab":
            await fence.write(leases[name], ("SET", name, "written"))
    assert await redis.mget("a", "b") == ["written", "written"]


@pytest.mark.parametrize("stale_name", ["a", "b"])
async def test_one_stale_lease_fails_the_redis_claim(locks, redis, stale_name):
    fence = RedisFence(redis)
    async with locks.multi_lock("a", "b") as leases:
        await fence.claim(Grant(stale_name, leases[stale_name].fencing_token + 1))
        with pytest.raises(StaleFenceError) as caught:
            await fence.claim(leases)
    assert caught.value.name == stale_name


async def test_redis_write_refuses_a_multi_lease_with_advice(locks, redis):
    fence = RedisFence(redis)
    async with locks.multi_lock("a", "b") as leases:
        await fence.claim(leases)
        with pytest.raises(TypeError, match=r"Pass `leases\[name\]`"):
            await fence.write(leases, ("SET", "a", 1))
        with pytest.raises(TypeError, match=r"Pass `leases\[name\]`"):
            fence.queue(redis.pipeline(), leases, ("SET", "a", 1))
    assert await redis.get("a") is None
