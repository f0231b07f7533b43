"""A handler that acquires the reentrant lock of its own request."""

import asyncio
import contextlib
from typing import Literal

import pytest
from redis.asyncio import Redis

from aiodlock import LeaseLostError, LockClient
from aiodlock.fastapi import Locked
from aiodlock.testing import lose_lease
from tests.fastapi.fastapi_apps import create_app
from tests.fastapi.fastapi_transactions import post_concurrently
from tests.support.holders import KEY


@pytest.mark.parametrize("scope", ["request", "function"])
async def test_nested_block_does_not_run_after_a_loss(
    locks: LockClient, scope: Literal["request", "function"]
) -> None:
    app = create_app(locks)
    entered = []

    @app.post("/", dependencies=[Locked("n", reentrant=True, on_lost="raise", scope=scope)])
    async def handler() -> None:
        await lose_lease(locks, "n")
        async with locks.lock("n", reentrant=True):
            entered.append(True)

    assert await post_concurrently(app) == [409]
    assert not entered


async def test_nested_block_leaves_the_lock_to_the_request_while_the_client_closes(
    locks: LockClient, redis: Redis
) -> None:
    app = create_app(locks)
    closing: list[asyncio.Task[None]] = []
    key_counts = []

    @app.post("/", dependencies=[Locked("n", reentrant=True, on_lost="raise")])
    async def handler() -> None:
        with contextlib.suppress(LeaseLostError):
            async with locks.lock("n", reentrant=True):
                closing.append(asyncio.create_task(locks.aclose()))
                await asyncio.sleep(1)
        key_counts.append(await redis.exists(KEY))

    await post_concurrently(app)
    await asyncio.gather(*closing)
    assert key_counts == [1]
    assert not await redis.exists(KEY)
