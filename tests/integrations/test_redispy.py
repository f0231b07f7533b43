"""The drop-in for redis-py's lock: what both do alike, on the same tests; then what is better.

The behaviours are those of `tests/test_asyncio/test_lock.py` of redis-py 8.1, in words of our own.
`nox -s redispy` runs that file itself. Timing is tested in test_redispy_timing.py.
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
    """Each kind of client that a code base may have."""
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
    """Makes locks of either class, as a code base does."""

    def lock(name: Any = NAME, **options: Any) -> RedisPyLock:
        return client.lock(name, lock_class=request.param, **options)

    return lock


@pytest.fixture
def ours(redis: Redis) -> RedisPyLock:
    return redis.lock(NAME, timeout=100, lock_class=OurLock)


async def read_value(client: RedisClient, name: Any = NAME) -> bytes | None:
    value = await client.get(name)
    return value.encode() if isinstance(value, str) else value


# What both do.


@pytest.mark.parametrize("life", [100, None])
async def test_lock_stands_under_its_name_with_its_token(
    client: RedisClient, make: LockFactory, life: int | None
) -> None:
    """What old and new instances agree on; without a timeout it stays until it is released."""
    lock = make(timeout=life)
    assert lock.local.token is None
    assert await lock.acquire() is True
    assert await read_value(client) == lock.local.token
    left_ms = await client.pttl(NAME)
    assert 70_000 < left_ms <= 100_000 if life else left_ms == -1
    await lock.release()
    assert await read_value(client) is None
    assert lock.local.token is None


@pytest.mark.parametrize("life", [None, 100])
@pytest.mark.parametrize("thread_local", [True, False])
@pytest.mark.parametrize("token", ["job-7", b"job-7"])
async def test_lock_with_a_token_of_the_users_has_that_token(
    client: RedisClient, make: LockFactory, token: Any, thread_local: bool, life: int | None
) -> None:
    """As text or bytes, for one that another process is to release."""
    lock = make(timeout=life, thread_local=thread_local)
    assert await lock.acquire(token=token)
    assert await read_value(client) == b"job-7" == lock.local.token
    assert (await client.pttl(NAME) > 0) is (life is not None)
    other = make()
    other.local.token = b"job-7"
    assert await other.owned()
    await other.release()
    assert await read_value(client) is None
    with pytest.raises(LockNotOwnedError):
        await lock.release()


async def test_lock_with_a_token_that_another_has_waits_like_any_other(make: LockFactory) -> None:
    """Two that were given one token exclude each other."""
    one, two = make(timeout=100), make(timeout=100)
    assert await one.acquire(token="same")
    assert not await two.acquire(token="same", blocking=False)
    assert not await two.acquire(token="same", blocking_timeout=0.05)
    assert await one.owned()
    await one.release()


async def test_lock_is_locked_for_all_and_owned_by_one(make: LockFactory) -> None:
    """Before, while and after; the other gets it when it is released, not before."""
    one, two = make(), make()
    for holder, other in ((one, two), (two, one)):
        assert (await one.locked(), await one.owned(), await two.owned()) == (False, False, False)
        assert await holder.acquire(blocking=False)
        assert await other.acquire(blocking=False) is False
        assert await other.locked()
        assert (await holder.owned(), await other.owned()) == (True, False)
        await holder.release()


@pytest.mark.parametrize("left", [0, -0.2, -60])
async def test_late_waiter_asks(make: LockFactory, left: float) -> None:
    """`blocking_timeout=deadline - now`, for a caller who is late: got if it is free, else not."""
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


async def test_block_holds_the_lock_for_its_length(client: RedisClient, make: LockFactory) -> None:
    """It releases when its body raises, and raises if it lost the lock."""
    with pytest.raises(ZeroDivisionError):
        async with make(timeout=100, blocking_timeout=30) as lock:
            assert await read_value(client) == lock.local.token
            raise ZeroDivisionError
    assert await read_value(client) is None
    with pytest.raises(LockNotOwnedError):
        async with make(timeout=100):
            await client.delete(NAME)


@lock_classes_supporting("__init__", "raise_on_release_error")
async def test_block_that_lost_the_lock_logs_it_if_told_to(
    client: RedisClient, lock_class: type[RedisPyLock], caplog: pytest.LogCaptureFixture
) -> None:
    """`raise_on_release_error=False`, in redis-py's log."""
    async with lock_class(client, NAME, timeout=100, raise_on_release_error=False):
        await client.delete(NAME)
    (record,) = [each for each in caplog.records if each.name == "redis.asyncio.lock"]
    assert "no longer owned when exiting context manager" in record.message


async def test_release_of_what_is_not_held_raises(client: RedisClient, make: LockFactory) -> None:
    """Never acquired; taken by another, after which the token is gone."""
    lock = make()
    with pytest.raises(LockError, match="Cannot release a"):
        await lock.release()
    await lock.acquire()
    await client.set(NAME, "another")
    with pytest.raises(LockNotOwnedError, match="Cannot release a lock that's no longer owned"):
        await lock.release()
    assert lock.local.token is None
    assert await read_value(client) == b"another"


async def test_extension_adds_or_replaces(client: RedisClient, make: LockFactory) -> None:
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


@pytest.mark.parametrize("word", ["extend", "reacquire"])
async def test_extension_of_what_is_not_held_raises(
    client: RedisClient, make: LockFactory, word: str
) -> None:
    """Unlocked or without timeout at once, before anything is awaited; lost when it is known."""

    def change(lock: RedisPyLock) -> Any:
        return lock.extend(10) if word == "extend" else lock.reacquire()

    with pytest.raises(LockError, match=f"Cannot {word} an unlocked lock"):
        change(make(timeout=100))
    endless = make()
    await endless.acquire()
    with pytest.raises(LockError, match=f"Cannot {word} a lock with no timeout"):
        change(endless)
    await endless.release()
    lock = make(timeout=100)
    await lock.acquire()
    await client.set(NAME, "another", px=50_000)
    with pytest.raises(LockNotOwnedError, match=f"Cannot {word} a lock that's no longer owned"):
        await change(lock)
    assert await client.pttl(NAME) <= 50_000


@pytest.mark.parametrize("name", ["ünï{x}", b"\xff\x00bytes"])
async def test_lock_takes_any_name(client: RedisClient, make: LockFactory, name: Any) -> None:
    async with make(name, timeout=100) as lock:
        assert lock.name == name
        assert await client.exists(name)
    assert not await client.exists(name)


async def test_key_that_is_no_lock_counts_as_held(client: RedisClient, make: LockFactory) -> None:
    await client.rpush(NAME, "a job")
    assert await make(timeout=100).acquire(blocking=False) is False


@pytest.mark.parametrize("token", [None, "job"])
async def test_timeout_below_a_millisecond_is_refused(
    client: RedisClient, make: LockFactory, token: str | None
) -> None:
    """It would be 0; a claim that was made for a token of the user's does not stay."""
    with pytest.raises(ResponseError, match="invalid expire"):
        await make(timeout=0.0001).acquire(token=token)
    assert await read_value(client) is None


async def test_one_try_and_one_release_can_be_made_by_hand(
    client: RedisClient, make: LockFactory
) -> None:
    """`do_acquire` and `do_release`, which leave `local.token` alone."""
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
def test_lock_has_the_attributes_of_its_arguments(lock_class: type[RedisPyLock]) -> None:
    """Under redis-py's names; no loop is needed."""
    options = {"name": "n", "timeout": 3.5, "sleep": 0.2, "blocking": False, "blocking_timeout": 4}
    options |= {"thread_local": False, "raise_on_release_error": False, "redis": Redis()}
    lock = lock_class(**options)  # type: ignore[arg-type]
    assert isinstance(lock, RedisPyLock)
    assert {name: getattr(lock, name) for name in options} == options


def test_drop_in_has_redis_pys_signatures() -> None:
    """Every public method, with the same parameters and defaults; older ones lack two of them."""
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


def test_drop_in_on_a_blocking_client_says_what_is_allowed() -> None:
    wrong: Any = BlockingRedis()
    with pytest.raises(TypeError, match=r"must be a redis\.asyncio\.Redis or RedisCluster"):
        OurLock(wrong, "n")


async def test_errors_of_the_drop_in_name_the_lock(redis: Redis) -> None:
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
    for words, call in calls.items():
        with pytest.raises(LockError, match=words) as error:
            await call()
        assert error.value.lock_name == NAME


# Where they differ: each is in the table of docs/getting-started/redis-py-migration.md.


@pytest.mark.parametrize(("lock_class", "kept"), [(RedisPyLock, False), (OurLock, True)])
async def test_task_that_lost_a_shared_lock_leaves_it_to_the_next_one(
    redis: Redis, lock_class: type[RedisPyLock], kept: bool
) -> None:
    """One object, two tasks: A's time runs out, B acquires, A releases. redis-py frees B's."""
    shared = redis.lock(NAME, timeout=100, lock_class=lock_class)
    await shared.acquire()
    await redis.delete(NAME)  # its time is over
    has_acquired, may_leave = asyncio.Event(), asyncio.Event()

    async def next_one() -> None:
        async with shared:
            has_acquired.set()
            await may_leave.wait()

    following = asyncio.create_task(next_one())
    await has_acquired.wait()
    try:
        await shared.release()
    except LockNotOwnedError:
        assert await redis.exists(NAME)
    assert bool(await redis.exists(NAME)) is kept
    may_leave.set()
    await asyncio.wait([following])
    assert (following.exception() is None) is kept


async def test_task_that_was_refused_cannot_release_anothers(ours: RedisPyLock) -> None:
    """A `finally: await lock.release()` after an `acquire` that said False."""
    await ours.acquire()

    async def refused() -> None:
        assert not await ours.acquire(blocking=False)
        assert ours.local.token is None
        assert not await ours.owned()
        await ours.release()

    with pytest.raises(LockError):
        await asyncio.create_task(refused())
    assert await ours.owned()
    await ours.release()


async def test_task_that_never_acquired_may_release_for_the_one_that_did(ours: RedisPyLock) -> None:
    """One task acquires, another goes on with it: as in redis-py."""

    async def acquired() -> bytes:
        assert await ours.acquire()
        return bytes(ours.local.token)

    assert await asyncio.create_task(acquired()) == ours.local.token
    await ours.extend(5)
    await ours.release()
    assert not await ours.locked()
    assert ours.local.token is None


async def await_in_new_task(awaitable: Any) -> Any:
    """What it gives, awaited in a task of its own."""

    async def awaits() -> Any:
        return await awaitable

    return await asyncio.create_task(awaits())


async def can_other_task_acquire(lock: RedisPyLock) -> bool:
    """Whether another task gets it, too."""

    async def acquires() -> bool:
        return bool(await lock.acquire(blocking=False))

    return await asyncio.create_task(acquires())


async def test_calls_made_into_tasks_are_of_their_maker(ours: RedisPyLock, redis: Redis) -> None:
    """`run_with_wait_for` and `gather` run a coroutine in a task of its own."""
    assert await await_in_new_task(ours.acquire())
    token = ours.local.token
    assert await redis.get(NAME) == token.decode()
    assert not await can_other_task_acquire(ours)
    assert ours.local.token == token
    assert await await_in_new_task(ours.owned())
    await await_in_new_task(ours.extend(5))
    await await_in_new_task(ours.release())
    assert not await redis.exists(NAME)


async def test_one_token_for_all_is_had_by_thread_local_false(redis: Redis) -> None:
    """As redis-py has it: who was refused may release."""
    lock = redis.lock(NAME, timeout=100, thread_local=False, lock_class=OurLock)
    await lock.acquire()
    assert not await can_other_task_acquire(lock)
    await await_in_new_task(lock.release())
    assert not await lock.locked()
    assert lock.local.token is None


async def test_missing_timeout_warns_once(redis: Redis, caplog: pytest.LogCaptureFixture) -> None:
    """It works as in redis-py; the log says what it means."""
    with caplog.at_level(logging.WARNING, logger="aiodlock"):
        for _ in range(2):
            async with redis.lock(NAME, lock_class=OurLock):
                pass
        async with redis.lock(NAME, timeout=100, lock_class=OurLock):
            pass
    said = [record.getMessage() for record in caplog.records if record.name == "aiodlock"]
    assert said == [
        f"Lock {NAME!r} has no timeout: it will never be released if its holder crashes"
    ]


async def test_acquisition_has_a_token_of_its_own_each_time(ours: RedisPyLock) -> None:
    tokens = set()
    for _ in range(5):
        async with ours:
            tokens.add(uuid.UUID(ours.local.token.decode()))
    assert len(tokens) == 5


def test_client_that_takes_pushes_for_replies_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Who may CLIENT TRACKING could have it acquire a lock that another holds."""
    monkeypatch.setattr("redis.__version__", "6.2.0")
    OurLock(Redis(protocol=3), NAME)
    monkeypatch.setattr("redis.__version__", "6.1.0")
    OurLock(Redis(protocol=2), NAME)
    with pytest.raises(ValueError, match=r"requires redis-py 6\.2"):
        OurLock(Redis.from_url("redis://localhost?protocol=3"), NAME)
