"""Tests for the drop-in replacement of redis-py's lock: shared behavior, then differences.

The shared behavior is that of `tests/test_asyncio/test_lock.py` in redis-py 8.1, tested here with
independently written tests. `nox -s redispy` runs the upstream file itself. Timing is tested in
test_redispy_timing.py.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any, TypeAlias

import pytest
from redis import Redis as BlockingRedis
from redis.asyncio import Redis, RedisCluster
from redis.asyncio.lock import Lock as RedisPyLock
from redis.exceptions import LockError, LockNotOwnedError, ResponseError

from aiodlock.redispy import Lock as OurLock
from aiodlock.testing import LockServer
from tests.integrations.redispy_helpers import NAME, lock_classes_supporting
from tests.support.internals import _wait_queue
from tests.support.polling import HANG_TIMEOUT_S
from tests.support.servers.redis import LocalCluster

pytestmark = pytest.mark.realtime


RedisClient: TypeAlias = Redis | RedisCluster
LockFactory: TypeAlias = Callable[..., RedisPyLock]


@pytest.fixture(autouse=True)
def wait_for_the_last_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow reply from turning a short `blocking_timeout` into an error."""
    monkeypatch.setattr(_wait_queue, "LAST_RESPONSE_TIMEOUT_S", HANG_TIMEOUT_S)


@pytest.fixture(params=["bytes", "decoded", pytest.param("cluster", marks=pytest.mark.deep)])
async def client(
    request: pytest.FixtureRequest, server: LockServer, optional_cluster: LocalCluster | None
) -> AsyncIterator[RedisClient]:
    """Each type of Redis client that an application may use."""
    if request.param == "cluster":
        assert optional_cluster is not None
        await optional_cluster.flush()
        cluster = optional_cluster.client()
        async with aclosing(cluster):
            yield cluster
    else:
        decodes = request.param == "decoded"
        async with Redis.from_url(server.url, decode_responses=decodes) as redis:
            yield redis


@pytest.fixture(params=[RedisPyLock, OurLock], ids=["redis-py", "drop-in"])
def make(request: pytest.FixtureRequest, client: RedisClient) -> LockFactory:
    """A factory that creates locks with `Redis.lock`, for each lock class."""

    def lock(name: Any = NAME, **options: Any) -> RedisPyLock:
        return client.lock(name, lock_class=request.param, **options)

    return lock


@pytest.fixture
def drop_in(redis: Redis) -> RedisPyLock:
    return redis.lock(NAME, timeout=100, lock_class=OurLock)


async def read_value(client: RedisClient, name: Any = NAME) -> bytes | None:
    value = await client.get(name)
    return value.encode() if isinstance(value, str) else value


# Behavior that both classes share.


@pytest.mark.parametrize("ttl", [100, None])
async def test_lock_stores_token_under_its_name(
    client: RedisClient, make: LockFactory, ttl: int | None
) -> None:
    """Both classes must use the same format. Without a timeout, the key does not expire."""
    lock = make(timeout=ttl)
    assert lock.local.token is None
    assert await lock.acquire() is True
    assert await read_value(client) == lock.local.token
    left_ms = await client.pttl(NAME)
    assert 70_000 < left_ms <= 100_000 if ttl else left_ms == -1
    await lock.release()
    assert await read_value(client) is None
    assert lock.local.token is None


@pytest.mark.parametrize("ttl", [None, 100])
@pytest.mark.parametrize("thread_local", [True, False])
@pytest.mark.parametrize("token", ["job-7", b"job-7"])
async def test_acquire_stores_custom_token(
    client: RedisClient, make: LockFactory, token: Any, thread_local: bool, ttl: int | None
) -> None:
    """The token may be str or bytes, and lets another process release the lock."""
    lock = make(timeout=ttl, thread_local=thread_local)
    assert await lock.acquire(token=token)
    assert await read_value(client) == b"job-7" == lock.local.token
    assert (await client.pttl(NAME) > 0) is (ttl is not None)
    other = make()
    other.local.token = b"job-7"
    assert await other.owned()
    await other.release()
    assert await read_value(client) is None
    with pytest.raises(LockNotOwnedError):
        await lock.release()


async def test_locks_with_equal_tokens_exclude_each_other(make: LockFactory) -> None:
    one, two = make(timeout=100), make(timeout=100)
    assert await one.acquire(token="same")
    assert not await two.acquire(token="same", blocking=False)
    assert not await two.acquire(token="same", blocking_timeout=0.05)
    assert await one.owned()
    await one.release()


async def test_locked_is_true_for_everyone_and_owned_only_for_holder(make: LockFactory) -> None:
    one, two = make(), make()
    for holder, other in ((one, two), (two, one)):
        assert (await one.locked(), await one.owned(), await two.owned()) == (False, False, False)
        assert await holder.acquire(blocking=False)
        assert await other.acquire(blocking=False) is False
        assert await other.locked()
        assert (await holder.owned(), await other.owned()) == (True, False)
        await holder.release()


@pytest.mark.parametrize("left", [0, -0.2, -60])
async def test_non_positive_blocking_timeout_still_makes_one_attempt(
    make: LockFactory, left: float
) -> None:
    """`blocking_timeout=deadline - now` can be zero or negative if the caller is late."""
    one, two = make(timeout=100), make(timeout=100, blocking_timeout=left)
    assert await one.acquire(blocking_timeout=left) is True
    assert await two.acquire() is False
    await one.release()
    assert await two.acquire() is True
    await two.release()


async def test_waiter_gets_the_lock_once_it_is_released(make: LockFactory) -> None:
    one, two = make(), make()
    await one.acquire()
    waiting = asyncio.create_task(two.acquire())
    await asyncio.sleep(0.05)
    assert not waiting.done()
    await one.release()
    assert await waiting
    two.local.token = await read_value(two.redis)
    await two.release()


async def test_context_manager_holds_lock_until_exit(
    client: RedisClient, make: LockFactory
) -> None:
    """The block releases the lock if the body raises, and raises if the lock was lost."""
    with pytest.raises(ZeroDivisionError):
        async with make(timeout=100, blocking_timeout=30) as lock:
            assert await read_value(client) == lock.local.token
            raise ZeroDivisionError
    assert await read_value(client) is None
    with pytest.raises(LockNotOwnedError):
        async with make(timeout=100):
            await client.delete(NAME)


@lock_classes_supporting("__init__", "raise_on_release_error")
async def test_context_manager_can_log_lost_lock_instead_of_raising(
    client: RedisClient, lock_class: type[RedisPyLock], caplog: pytest.LogCaptureFixture
) -> None:
    """With `raise_on_release_error=False`, the loss goes to redis-py's logger."""
    async with lock_class(client, NAME, timeout=100, raise_on_release_error=False):
        await client.delete(NAME)
    (record,) = [each for each in caplog.records if each.name == "redis.asyncio.lock"]
    assert "no longer owned when exiting context manager" in record.message


async def test_release_of_unowned_lock_raises(client: RedisClient, make: LockFactory) -> None:
    """Covers a lock that was never acquired, and one that now has another owner."""
    lock = make()
    with pytest.raises(LockError, match="Cannot release a"):
        await lock.release()
    await lock.acquire()
    await client.set(NAME, "another")
    with pytest.raises(LockNotOwnedError, match="Cannot release a lock that's no longer owned"):
        await lock.release()
    assert lock.local.token is None
    assert await read_value(client) == b"another"


async def test_extend_adds_to_or_replaces_ttl(client: RedisClient, make: LockFactory) -> None:
    """`extend(100)` adds to the remaining time, unless `replace_ttl` is set."""
    lock = make(timeout=100)
    await lock.acquire()
    assert await lock.extend(100) is True
    assert 170_000 < await client.pttl(NAME) <= 200_000
    assert await lock.extend(99.5, replace_ttl=True) is True
    assert 70_000 < await client.pttl(NAME) <= 99_500
    await client.pexpire(NAME, 50_000)
    assert await lock.reacquire() is True
    assert 70_000 < await client.pttl(NAME) <= 100_000
    await lock.release()


@pytest.mark.parametrize("method", ["extend", "reacquire"])
async def test_extending_unowned_lock_raises(
    client: RedisClient, make: LockFactory, method: str
) -> None:
    """Usage errors are raised before any await. A lost lock is reported once the server replies."""

    def change(lock: RedisPyLock) -> Any:
        return lock.extend(10) if method == "extend" else lock.reacquire()

    with pytest.raises(LockError, match=f"Cannot {method} an unlocked lock"):
        change(make(timeout=100))
    endless = make()
    await endless.acquire()
    with pytest.raises(LockError, match=f"Cannot {method} a lock with no timeout"):
        change(endless)
    await endless.release()
    lock = make(timeout=100)
    await lock.acquire()
    await client.set(NAME, "another", px=50_000)
    with pytest.raises(LockNotOwnedError, match=f"Cannot {method} a lock that's no longer owned"):
        await change(lock)
    assert await client.pttl(NAME) <= 50_000


@pytest.mark.parametrize("name", ["ünï{x}", b"\xff\x00bytes"])
async def test_name_may_be_unicode_or_bytes(
    client: RedisClient, make: LockFactory, name: Any
) -> None:
    async with make(name, timeout=100) as lock:
        assert lock.name == name
        assert await client.exists(name)
    assert not await client.exists(name)


async def test_key_of_wrong_type_counts_as_held(client: RedisClient, make: LockFactory) -> None:
    await client.rpush(NAME, "a job")
    assert await make(timeout=100).acquire(blocking=False) is False


@pytest.mark.parametrize("token", [None, "job"])
async def test_timeout_below_a_millisecond_is_rejected(
    client: RedisClient, make: LockFactory, token: str | None
) -> None:
    """The TTL would round to 0. No provisional claim for a custom token may be left behind."""
    with pytest.raises(ResponseError, match="invalid expire"):
        await make(timeout=0.0001).acquire(token=token)
    assert await read_value(client) is None


async def test_do_acquire_and_do_release_can_be_called_directly(
    client: RedisClient, make: LockFactory
) -> None:
    """Neither method changes `local.token`."""
    lock = make(timeout=100)
    assert await lock.do_acquire(b"by hand") is True
    assert await lock.do_acquire(b"another") is False
    assert await read_value(client) == b"by hand"
    assert lock.local.token is None
    with pytest.raises(LockNotOwnedError):
        await lock.do_release(b"another")
    await lock.do_release(b"by hand")
    assert await read_value(client) is None


@lock_classes_supporting("__init__", "raise_on_release_error")
def test_constructor_arguments_are_exposed_as_attributes(lock_class: type[RedisPyLock]) -> None:
    """The attribute names are redis-py's. Creating a lock needs no event loop."""
    options = {"name": "n", "timeout": 3.5, "sleep": 0.2, "blocking": False, "blocking_timeout": 4}
    options |= {"thread_local": False, "raise_on_release_error": False, "redis": Redis()}
    lock = lock_class(**options)  # type: ignore[arg-type]
    assert isinstance(lock, RedisPyLock)
    assert {name: getattr(lock, name) for name in options} == options


def test_drop_in_signatures_match_redis_py() -> None:
    """Parameters and defaults match, except for two that older redis-py versions lack."""
    newer = {"__init__": "raise_on_release_error", "acquire": "sleep"}

    def parameters(lock_class: type[RedisPyLock], name: str) -> list[tuple[object, ...]]:
        signature = inspect.signature(getattr(lock_class, name))
        found = [(each.name, each.kind, each.default) for each in signature.parameters.values()]
        return [each for each in found if each[0] != newer.get(name)]

    methods = [name for name in vars(RedisPyLock) if inspect.isroutine(getattr(RedisPyLock, name))]
    public = [name for name in methods if not name.startswith("_")]
    assert {"acquire", "release", "extend", "reacquire", "owned", "locked"} <= set(public)
    for name in ("__init__", *public):
        assert parameters(OurLock, name) == parameters(RedisPyLock, name), name
    for name, parameter in newer.items():
        assert parameter in inspect.signature(getattr(OurLock, name)).parameters


def test_drop_in_rejects_synchronous_client() -> None:
    wrong: Any = BlockingRedis()
    with pytest.raises(TypeError, match=r"must be a redis\.asyncio\.Redis or RedisCluster"):
        OurLock(wrong, "n")


async def test_drop_in_errors_include_lock_name(redis: Redis) -> None:
    free, lost = (redis.lock(NAME, 100, blocking=False, lock_class=OurLock) for _ in range(2))
    await lost.acquire()
    await redis.set(NAME, "another")
    calls: dict[str, Callable[[], Any]] = {
        "extend an unlocked lock": lambda: free.extend(5),
        "reacquire an unlocked lock": free.reacquire,
        "release a lock that's not owned or is already unlocked": free.release,
        "Unable to acquire lock within the time specified": free.__aenter__,
        "extend a lock that's no longer owned": lambda: lost.extend(5),
        "reacquire a lock that's no longer owned": lost.reacquire,
        "release a lock that's no longer owned": lost.release,
    }
    for message, call in calls.items():
        with pytest.raises(LockError, match=message) as error:
            await call()
        assert error.value.lock_name == NAME


# Differences from redis-py. Each is listed in docs/getting-started/redis-py-migration.md.


@pytest.mark.parametrize(("lock_class", "kept"), [(RedisPyLock, False), (OurLock, True)])
async def test_release_after_expiry_does_not_free_another_tasks_lock(
    redis: Redis, lock_class: type[RedisPyLock], kept: bool
) -> None:
    """Two tasks share a lock object: A expires, B acquires, A releases. redis-py frees B's lock."""
    shared = redis.lock(NAME, timeout=100, lock_class=lock_class)
    await shared.acquire()
    await redis.delete(NAME)  # Simulate expiry.
    has_acquired, may_leave = asyncio.Event(), asyncio.Event()

    async def successor() -> None:
        async with shared:
            has_acquired.set()
            await may_leave.wait()

    following = asyncio.create_task(successor())
    await has_acquired.wait()
    try:
        await shared.release()
    except LockNotOwnedError:
        assert await redis.exists(NAME)
    assert bool(await redis.exists(NAME)) is kept
    may_leave.set()
    await asyncio.wait([following])
    assert (following.exception() is None) is kept


async def test_task_that_failed_to_acquire_cannot_release(drop_in: RedisPyLock) -> None:
    """This happens with `finally: await lock.release()` after `acquire` returned False."""
    await drop_in.acquire()

    async def refused() -> None:
        assert not await drop_in.acquire(blocking=False)
        assert drop_in.local.token is None
        assert not await drop_in.owned()
        await drop_in.release()

    with pytest.raises(LockError):
        await asyncio.create_task(refused())
    assert await drop_in.owned()
    await drop_in.release()


async def test_task_that_never_called_acquire_can_release(drop_in: RedisPyLock) -> None:
    """As in redis-py, one task can acquire the lock and another can extend and release it."""

    async def acquired() -> bytes:
        assert await drop_in.acquire()
        return bytes(drop_in.local.token)

    assert await asyncio.create_task(acquired()) == drop_in.local.token
    await drop_in.extend(5)
    await drop_in.release()
    assert not await drop_in.locked()
    assert drop_in.local.token is None


async def await_in_new_task(awaitable: Any) -> Any:

    async def awaits() -> Any:
        return await awaitable

    return await asyncio.create_task(awaits())


async def can_other_task_acquire(lock: RedisPyLock) -> bool:

    async def acquires() -> bool:
        return bool(await lock.acquire(blocking=False))

    return await asyncio.create_task(acquires())


async def test_call_awaited_in_new_task_belongs_to_calling_task(
    drop_in: RedisPyLock, redis: Redis
) -> None:
    """`wait_for` and `gather` can run a coroutine in a new task."""
    assert await await_in_new_task(drop_in.acquire())
    token = drop_in.local.token
    assert await redis.get(NAME) == token.decode()
    assert not await can_other_task_acquire(drop_in)
    assert drop_in.local.token == token
    assert await await_in_new_task(drop_in.owned())
    await await_in_new_task(drop_in.extend(5))
    await await_in_new_task(drop_in.release())
    assert not await redis.exists(NAME)


async def test_thread_local_false_shares_token_between_tasks(redis: Redis) -> None:
    """As in redis-py, even a task that failed to acquire the lock can then release it."""
    lock = redis.lock(NAME, timeout=100, thread_local=False, lock_class=OurLock)
    await lock.acquire()
    assert not await can_other_task_acquire(lock)
    await await_in_new_task(lock.release())
    assert not await lock.locked()
    assert lock.local.token is None


async def test_missing_timeout_warns_once(redis: Redis, caplog: pytest.LogCaptureFixture) -> None:
    """The lock behaves as in redis-py, but the risk is logged."""
    with caplog.at_level(logging.WARNING, logger="aiodlock"):
        for _ in range(2):
            async with redis.lock(NAME, lock_class=OurLock):
                pass
        async with redis.lock(NAME, timeout=100, lock_class=OurLock):
            pass
    messages = [record.getMessage() for record in caplog.records if record.name == "aiodlock"]
    assert messages == [
        (
            f"Lock {NAME!r} has no timeout: it will never be released if its holder crashes. "
            "To make the lock expire, pass the 'timeout' argument."
        )
    ]


async def test_each_acquisition_gets_a_new_token(drop_in: RedisPyLock) -> None:
    tokens = set()
    for _ in range(5):
        async with drop_in:
            tokens.add(uuid.UUID(drop_in.local.token.decode()))
    assert len(tokens) == 5


def test_resp3_is_rejected_if_redis_py_mistakes_pushes_for_replies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A CLIENT TRACKING push could make a client believe that it acquired a held lock."""
    monkeypatch.setattr("redis.__version__", "6.2.0")
    OurLock(Redis(protocol=3), NAME)
    monkeypatch.setattr("redis.__version__", "6.1.0")
    OurLock(Redis(protocol=2), NAME)
    with pytest.raises(ValueError, match=r"requires redis-py 6\.2"):
        OurLock(Redis.from_url("redis://localhost?protocol=3"), NAME)
