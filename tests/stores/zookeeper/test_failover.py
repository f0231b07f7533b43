"""Three servers, of which the leader dies."""

from __future__ import annotations

import asyncio

import pytest

from aiodlock import LockClient
from tests.operators import waiting
from tests.private import Plan, examined
from tests.stores.zookeeper.server import ensemble, leader_of, url_of

pytestmark = pytest.mark.deep


async def test_lease_and_queue_outlive_the_leader() -> None:
    with ensemble() as servers:
        url = url_of(servers).replace("//", "//me:secret@")
        kinds = [found.kind.id for found in (await examined([url], Plan()))[0]]
        assert "failover" in kinds
        ours, others = (LockClient.from_url(url, request_timeout=15) for _ in range(2))
        async with ours, others:
            lease = await ours.lock("a").acquire()
            async with waiting(others.lock("a")) as first, waiting(ours.lock("a")) as second:
                leader_of(servers).kill()
                assert await lease.extend() > 10
                assert not first.done()
                assert await lease.release() is True
                async with await asyncio.wait_for(first, 20) as handed:
                    assert not second.done()
                assert lease.fencing_token < handed.fencing_token < (await second).fencing_token
