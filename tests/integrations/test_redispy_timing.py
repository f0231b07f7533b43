"""Waiting and timeouts of redis-py's lock and of the drop-in, on the virtual clock."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from redis.asyncio import Redis
from redis.asyncio.lock import Lock as RedisPyLock
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import LockError, LockNotOwnedError

from aiodlock.redispy import Lock as OurLock
from aiodlock.testing import LockServer
from tests.integrations.redispy_helpers import NAME, lock_classes_supporting
from tests.support.compat import REQUIRES_REDIS_PY_8, SKIPS_AUTH_AFTER_PROVIDER_ERROR
from tests.support.polling import wait_for_cancellation
from tests.support.servers import redis as redis_servers


@pytest.mark.parametrize("lock_class", [RedisPyLock, OurLock])
async def test_waiter_gives_up_after_blocking_timeout(
    redis: Redis, lock_class: type[RedisPyLock]
) -> None:
    make = partial(lock_class, redis, NAME)
    loop = asyncio.get_running_loop()
    holder = make()
    await holder.acquire()
    waiter = make(sleep=0.05, blocking_timeout=0.2)
    began = loop.time()
    assert await waiter.acquire() is False
    assert 0.15 < loop.time() - began <= 0.2
    with pytest.raises(LockError, match="Unable to acquire lock within the time specified"):
        async with waiter:
            raise AssertionError("entered without the lock")
    assert await make(blocking=False).acquire() is False
    await holder.release()


@lock_classes_supporting("acquire", "sleep")
async def test_sleep_argument_of_acquire_overrides_locks_sleep(
    redis: Redis, lock_class: type[RedisPyLock]
) -> None:
    await redis.set(NAME, "another")
    lock = lock_class(redis, NAME, timeout=10, sleep=60)
    waiting = asyncio.ensure_future(lock.acquire(sleep=0.02))
    await asyncio.sleep(0.1)
    await redis.delete(NAME)
    async with asyncio.timeout(0.025):
        assert await waiting


@pytest.mark.parametrize(("lock_class", "acquires"), [(RedisPyLock, False), (OurLock, True)])
async def test_waiter_whose_sleep_is_longer_than_its_wait_still_gets_the_lock(
    redis: Redis, lock_class: type[RedisPyLock], acquires: bool
) -> None:
    """redis-py gives up immediately. The drop-in wakes when the lock expires or the wait ends."""
    await redis.set(NAME, "another", px=150)
    lock = redis.lock(NAME, 10, sleep=60, blocking_timeout=50, lock_class=lock_class)
    async with asyncio.timeout(0.155):
        assert await lock.acquire() is acquires
    # The final attempt finds a lock that another process has released since the last poll.
    await redis.set(NAME, "another")
    waiting = asyncio.create_task(lock.acquire(blocking_timeout=0.5))
    await asyncio.sleep(0.1)
    await redis.delete(NAME)
    assert await waiting is acquires


@pytest.mark.parametrize(
    ("lock_class", "error"), [(RedisPyLock, LockNotOwnedError), (OurLock, TimeoutError)]
)
async def test_lost_lock_does_not_mask_cancellation(
    redis: Redis, lock_class: type[RedisPyLock], error: type[Exception]
) -> None:
    """redis-py raises LockNotOwnedError instead, which defeats the caller's timeout."""
    with pytest.raises(error):
        async with asyncio.timeout(0.05), redis.lock(NAME, timeout=10, lock_class=lock_class):
            await redis.delete(NAME)
            await wait_for_cancellation()


@REQUIRES_REDIS_PY_8
async def test_credential_provider_failure_raises_connection_error(server: LockServer) -> None:
    """The release is therefore retried like any other connection failure."""
    provider, retry = redis_servers.FlakyCredentialProvider(), Retry(ConstantBackoff(0.05), 10)
    async with Redis(port=server.port, credential_provider=provider, retry=retry) as redis:
        lock = redis.lock("a", timeout=10, lock_class=OurLock)
        assert await lock.acquire()
        await redis.connection_pool.disconnect()
        provider.is_unavailable = True
        asyncio.get_running_loop().call_later(0.1, setattr, provider, "is_unavailable", False)
        await lock.release()
        assert not await lock.locked()
        if not SKIPS_AUTH_AFTER_PROVIDER_ERROR:
            provider.is_unavailable = True
            await redis.connection_pool.disconnect()
            with pytest.raises(RedisConnectionError, match="no token"):
                await lock.acquire()
