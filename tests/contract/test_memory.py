"""Run the contract cases on the in-memory backend, with one node and with a quorum."""

from __future__ import annotations

import pytest

from tests.backends.redis.harness import (
    IN_MEMORY_EXCLUSIONS,
    QUORUM_EXCLUSIONS,
    REDIS_CASES,
    RedisHarness,
    memory_harness,
)
from tests.contract.cases import ContractCase, case_params


@pytest.mark.parametrize("case", case_params(*REDIS_CASES, without=IN_MEMORY_EXCLUSIONS))
async def test_memory_contract(case: ContractCase[RedisHarness]) -> None:
    async with memory_harness() as harness:
        await case(harness)


@pytest.mark.parametrize(
    "case", case_params(*REDIS_CASES, without=IN_MEMORY_EXCLUSIONS | QUORUM_EXCLUSIONS)
)
async def test_memory_quorum_contract(case: ContractCase[RedisHarness]) -> None:
    async with memory_harness(nodes=3) as harness:
        await case(harness)
