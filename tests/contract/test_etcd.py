"""The contract, on etcd."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.contract.cases import Rule, rules
from tests.contract.harness import ONLY_LOCKS
from tests.support.servers.etcd import EtcdServer, EtcdWorld

pytestmark = pytest.mark.deep


@pytest.fixture(scope="module")
def etcd() -> Iterator[EtcdServer]:
    with EtcdServer() as server:
        yield server


@pytest.mark.parametrize("rule", rules(without=ONLY_LOCKS))
async def test_etcd_keeps_the_contract(rule: Rule[EtcdWorld], etcd: EtcdServer) -> None:
    async with EtcdWorld(etcd) as world:
        await rule(world)
