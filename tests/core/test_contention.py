"""A hundred waiters on one name: what their turns cost the server, and in which order they go."""

from __future__ import annotations

import asyncio
import time

import pytest
from redis.asyncio import Redis

from aiodlock.testing import LockServer
from tests.conftest import MakeClient
from tests.support.polling import until
from tests.support.redis import traffic as wire
from tests.support.redis.keys import leftovers
from tests.support.redis.script_driver import A, ByHand

pytestmark = pytest.mark.deep

CROWD = 100
TURNS = 6


async def test_hundred_waiters_of_one_client_go_in_order_for_three_calls_each(
    make_client: MakeClient, server: LockServer, redis: Redis, name: ByHand
) -> None:
    """Over two connections; each turn queues, confirms the hand-off, and releases."""
    locks = make_client(f"{server.url}?client_name=crowd")
    order: list[int] = []
    calls: list[int] = []

    async def take_turns(number: int) -> None:
        lock = locks.lock("name")
        for _ in range(TURNS):
            async with lock:
                order.append(number)
                if len(order) % CROWD == 0:
                    calls.append(await wire.calls(redis, "evalsha"))

    async def are_queued() -> bool:
        return int(await redis.zcard(name.keys.queue)) == CROWD

    async def has_two_connections() -> bool:
        return len(await wire.connections(redis, "crowd")) == 2

    began = time.monotonic()
    await name.granted(A)
    async with asyncio.TaskGroup() as group:
        for number in range(CROWD):
            group.create_task(take_turns(number))
        await until(are_queued)
        await until(has_two_connections)
        await name.release(A)
        await until(lambda: len(order) > CROWD, 30.0)
        assert await has_two_connections()
    assert order == [*range(CROWD)] * TURNS
    # Not the first round, for which all were queued before; nor the last, after which none is.
    per_turn = (calls[-2] - calls[0]) / (CROWD * (TURNS - 2))
    print(f"\n{per_turn:.2f} EVALSHA per turn of {CROWD} waiters, 2 connections")
    # A waiter also polls whenever it has been idle for 1.8 s or more.
    idle_polls = (time.monotonic() - began) // 1.8 / (TURNS - 2)
    assert per_turn <= 3.2 + idle_polls
    assert await leftovers(redis) == []
