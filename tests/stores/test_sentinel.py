"""The contract, on a master and its replica that Sentinels watch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.contract import Rule, rules, two, waiters
from tests.holders import begin_to_hear
from tests.topologies import SERVICE, Watched, ask, watched
from tests.until import until
from tests.worlds import REDIS_RULES, RedisWorld, on_sentinels

pytestmark = pytest.mark.deep


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def sentinels() -> AsyncIterator[Watched]:
    """They do not take a busy machine for a dead master: each rule looks at one server."""
    async with watched() as made:
        for sentinel in made.sentinels:
            await ask(sentinel, "SENTINEL", "SET", SERVICE, "down-after-milliseconds", 60_000)
        yield made


@pytest.mark.parametrize("rule", rules(*REDIS_RULES))
async def test_sentinels_keep_the_contract(rule: Rule[RedisWorld], sentinels: Watched) -> None:
    async with on_sentinels(sentinels) as world:
        await rule(world)


async def test_message_under_sentinels_is_no_grant(sentinels: Watched) -> None:
    """In a failover a stranger may have read its owner token at the other primary."""
    forge = """
        local token = redis.call('ZRANGE', redis.call('KEYS', '*{forged}:queue')[1], 0, 0)[1]
        return redis.call('PUBLISH', ARGV[1], token .. '/' .. ARGV[2])
    """
    async with on_sentinels(sentinels) as world:
        ours, others = await two(world)
        await begin_to_hear(others)
        master = await sentinels.master()
        (inbox,) = await ask(master, "PUBSUB", "CHANNELS", "*inbox:*")
        async with ours.lock("forged"):
            waiting = asyncio.create_task(others.lock("forged").acquire(wait_timeout=20))
            await until(lambda: waiters(ours, 1, name="forged"))
            assert await ask(master, "EVAL", forge, 0, inbox, 2**63 - 1) == 1
            assert not (await asyncio.wait([waiting], timeout=0.3))[0], "two holders"
        await (await waiting).release()
