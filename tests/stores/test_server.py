"""The contract, on one server of Redis or Valkey."""

from __future__ import annotations

import pytest

from aiodlock.testing import LockServer
from tests.contract import Rule, rules
from tests.worlds import REDIS_RULES, RedisWorld, on_server

pytestmark = pytest.mark.realtime  # UNCONVERTED


@pytest.mark.parametrize("rule", rules(*REDIS_RULES))
async def test_server_keeps_the_contract(rule: Rule[RedisWorld], server: LockServer) -> None:
    async with on_server(server) as world:
        await rule(world)
