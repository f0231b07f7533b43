"""The contract, in the memory of this process, on one node or over a quorum."""

from __future__ import annotations

import pytest

from tests.backends.redis.harness import NO_CONNECTION, NO_QUEUE, REDIS_RULES, RedisWorld, in_memory
from tests.contract.cases import Rule, rules


@pytest.mark.parametrize("rule", rules(*REDIS_RULES, without=NO_CONNECTION))
async def test_memory_keeps_the_contract(rule: Rule[RedisWorld]) -> None:
    async with in_memory() as world:
        await rule(world)


@pytest.mark.parametrize("rule", rules(*REDIS_RULES, without=NO_CONNECTION | NO_QUEUE))
async def test_quorum_in_memory_keeps_the_contract(rule: Rule[RedisWorld]) -> None:
    async with in_memory(nodes=3) as world:
        await rule(world)
