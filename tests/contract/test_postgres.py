"""The contract, on PostgreSQL: every rule."""

from __future__ import annotations

import pytest

from aiodlock import LockClient
from tests.backends.postgres.harness import PostgresWorld
from tests.contract.cases import Rule, World, rules
from tests.contract.test_shared_locks import WITHOUT

pytestmark = pytest.mark.deep


@pytest.mark.parametrize("rule", rules())
async def test_postgres_keeps_the_contract(rule: Rule[World], pg: PostgresWorld) -> None:
    await rule(pg)


@pytest.mark.parametrize("rule", rules(without=WITHOUT))
async def test_writer_keeps_the_contract_of_a_lock(rule: Rule[World], pg: PostgresWorld) -> None:
    """Readers and permits differ from it only in how many holders they allow."""
    pg.kind = LockClient.writer
    await rule(pg)
