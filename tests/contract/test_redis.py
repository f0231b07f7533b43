"""The contract, on one server of Redis or Valkey."""

from __future__ import annotations

import pytest

from aiodlock.testing import LockServer
from tests.backends.redis.harness import REDIS_RULES, RedisWorld, on_server
from tests.contract.cases import RULES, TIMED_RULES, Rule, rules


@pytest.mark.parametrize("rule", rules(*REDIS_RULES))
async def test_server_keeps_the_contract(rule: Rule[RedisWorld], server: LockServer) -> None:
    """Check exact time bounds on the virtual clock."""
    async with on_server(server) as world:
        await rule(world)


@pytest.mark.realtime
@pytest.mark.parametrize("rule", rules(*REDIS_RULES, without=TIMED_RULES))
async def test_real_server_keeps_the_contract(rule: Rule[RedisWorld], server: LockServer) -> None:
    """Check order and state against a real server."""
    async with on_server(server) as world:
        await rule(world)


@pytest.mark.deep
@pytest.mark.parametrize("rule", TIMED_RULES)
async def test_real_server_keeps_the_timed_rules(rule: str, server: LockServer) -> None:
    async with on_server(server) as world:
        await RULES[rule](world)
