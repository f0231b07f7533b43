"""Run the contract cases on a Redis primary and replica that Sentinel monitors."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.backends.redis.harness import REDIS_CASES, RedisHarness, sentinel_harness
from tests.contract.cases import ContractCase, case_params
from tests.support.polling import wait_until
from tests.support.servers.redis import (
    SERVICE,
    SentinelDeployment,
    execute_command,
    module_fixture,
    start_sentinels,
)

pytestmark = pytest.mark.deep


@module_fixture
async def sentinels() -> AsyncIterator[SentinelDeployment]:
    """Start Sentinels with a long timeout, so that a busy machine does not cause a failover."""
    async with start_sentinels() as deployment:
        for sentinel in deployment.sentinels:
            await execute_command(
                sentinel, "SENTINEL", "SET", SERVICE, "down-after-milliseconds", 60_000
            )
        yield deployment


@pytest.mark.parametrize("case", case_params(*REDIS_CASES))
async def test_sentinel_contract(
    case: ContractCase[RedisHarness], sentinels: SentinelDeployment
) -> None:
    async with sentinel_harness(sentinels) as harness:
        await case(harness)


async def test_slow_teardown_leaves_no_sentinel_connection_open(
    sentinels: SentinelDeployment,
) -> None:
    """A lock client that outlives its Sentinel clients reopens their connections by polling."""

    def is_connected() -> bool:
        pools = [sentinel.connection_pool for sentinel in pool.sentinel_manager.sentinels]
        return any(each.is_connected for pool in pools for each in pool._available_connections)

    async with sentinel_harness(sentinels) as harness:
        client = await harness.new_client()
        pool = vars(harness.user_clients[0])["connection_pool"]
        async with client.lock("a"):
            harness.stack.push_async_callback(wait_until, is_connected)
    assert not is_connected()
