"""The contract, on a cluster of three primaries."""

from __future__ import annotations

import pytest

from tests.backends.redis.harness import REDIS_RULES, RedisWorld, on_cluster
from tests.contract.cases import Rule, rules
from tests.support.compat import ON_CLUSTERS
from tests.support.servers.redis import Cluster

pytestmark = [pytest.mark.deep, ON_CLUSTERS]


@pytest.mark.parametrize("rule", rules(*REDIS_RULES))
async def test_cluster_keeps_the_contract(rule: Rule[RedisWorld], a_cluster: Cluster) -> None:
    async with on_cluster(a_cluster) as world:
        await rule(world)
