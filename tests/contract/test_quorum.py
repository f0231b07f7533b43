"""The contract, over a quorum of independent servers."""

from __future__ import annotations

import pytest

from aiodlock.testing import LockServer
from tests.backends.redis.harness import NO_QUEUE, REDIS_RULES, RedisWorld, on_quorum
from tests.contract.cases import Rule, rules

pytestmark = pytest.mark.deep


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("rule", rules(*REDIS_RULES, without=NO_QUEUE))
async def test_quorum_keeps_the_contract(
    rule: Rule[RedisWorld], servers: list[LockServer], count: int
) -> None:
    async with on_quorum(servers[:count]) as world:
        await rule(world)
