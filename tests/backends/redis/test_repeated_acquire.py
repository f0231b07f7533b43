"""An acquire script that stops early is repeated. An error there is handled as in the first."""

import asyncio
from unittest import mock

import pytest

from aiodlock import PermissionDeniedError
from tests.support.holders import warm_up
from tests.support.internals import Acquisition, NewServerError, Refused, TransientError, _keys
from tests.support.redis.model import MAX_PURGED

KEYS = _keys.build_keys("aiodlock:", "a")
TOKEN = f"waiter:{'1' * 32}:1"


@pytest.fixture
async def backend(locks):
    await warm_up(locks)
    return locks._runtime.backend


@pytest.fixture
def acquisition():
    return Acquisition("a", TOKEN)


async def poll(backend, acquisition):
    return await backend.acquire(acquisition, ttl_ms=30_000, waiter_ttl_ms=1000, timeout=2)


async def join_queue(backend, acquisition, redis):
    """Leave the acquisition in the queue of a free lock."""
    await redis.set(KEYS.lock, "another holder", px=30_000)
    assert isinstance(await poll(backend, acquisition), Refused)
    await redis.delete(KEYS.lock)


async def disturb_last_request(backend, redis, monkeypatch, fault, *, is_repeated):
    """Replace the request that would get the lock with `fault`, which is given that request."""
    if is_repeated:
        dead_waiters = {f"gone:{'0' * 32}:{n}": -n for n in range(1, MAX_PURGED + 10)}
        await redis.zadd(KEYS.queue, dead_waiters)
        await redis.zadd(KEYS.alive, dict.fromkeys(dead_waiters, 1))
    send = backend._send_acquire
    faulty_number = 2 if is_repeated else 1
    number = 0

    def send_or_fail(call, timeout):
        nonlocal number
        number += 1
        if number == faulty_number:
            return fault(lambda: send(call, timeout))
        return send(call, timeout)

    monkeypatch.setattr(backend, "_send_acquire", send_or_fail)


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_waiter_keeps_its_place_if_a_request_meets_a_new_server(
    backend, acquisition, server, redis, monkeypatch, is_repeated
):
    async def restart(send):
        server.restart(server.save())
        await asyncio.sleep(0.1)
        return await send()

    await join_queue(backend, acquisition, redis)
    await disturb_last_request(backend, redis, monkeypatch, restart, is_repeated=is_repeated)
    with pytest.raises(NewServerError) as caught:
        await poll(backend, acquisition)
    await caught.value.grace_ended
    seconds, microseconds = await redis.time()
    assert await redis.zscore(KEYS.alive, TOKEN) > seconds * 1000 + microseconds / 1000


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_lost_grant_is_not_mistaken_for_a_lost_notification(
    backend, acquisition, redis, monkeypatch, is_repeated
):
    async def lose_reply(send):
        await send()
        raise TransientError("request timed out")

    on_missed = mock.Mock()
    monkeypatch.setattr(backend._wakeups, "_on_notification_missed", on_missed)
    backend.add_waiter(TOKEN, mock.Mock())
    await join_queue(backend, acquisition, redis)
    await disturb_last_request(backend, redis, monkeypatch, lose_reply, is_repeated=is_repeated)
    with pytest.raises(TransientError):
        await poll(backend, acquisition)
    assert await redis.exists(KEYS.lock)
    assert (await poll(backend, acquisition)).fencing_token
    on_missed.assert_not_called()


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_denied_key_needs_a_release_only_if_an_earlier_request_ran(
    backend, acquisition, redis, monkeypatch, is_repeated
):
    async def deny(send):
        acquisition.needs_release = True  # As for any request that is sent.
        raise PermissionDeniedError("No permissions to access a key", name="a")

    await disturb_last_request(backend, redis, monkeypatch, deny, is_repeated=is_repeated)
    with pytest.raises(PermissionDeniedError):
        await poll(backend, acquisition)
    assert acquisition.needs_release == is_repeated
