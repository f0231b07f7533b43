"""The contract, on a master and its replica that Sentinels watch."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.backends.redis.harness import REDIS_RULES, RedisWorld, on_sentinels
from tests.contract.cases import Rule, rules
from tests.support.servers.redis import SERVICE, Watched, ask, module_fixture, watched

pytestmark = pytest.mark.deep


@module_fixture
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
