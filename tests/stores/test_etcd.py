"""The contract, on etcd."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.contract import Rule, rules
from tests.stores.etcd.server import EtcdServer, EtcdWorld
from tests.url_worlds import ONLY_LOCKS

pytestmark = pytest.mark.deep


@pytest.fixture(scope="module")
def etcd() -> Iterator[EtcdServer]:
    with EtcdServer() as server:
        yield server


@pytest.mark.parametrize("rule", rules(without=ONLY_LOCKS))
async def test_etcd_keeps_the_contract(rule: Rule[EtcdWorld], etcd: EtcdServer) -> None:
    async with EtcdWorld(etcd) as world:
        await rule(world)
