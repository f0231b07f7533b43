"""Three servers, of which the leader dies."""

from __future__ import annotations

from typing import Any

import pytest

from aiodlock import LockClient
from tests.support.cli_runner import waiting
from tests.support.servers.zookeeper import ensemble, leader_of, url_of

pytestmark = pytest.mark.deep


async def test_lease_and_queue_outlive_the_leader() -> None:
    with ensemble() as servers:
        url = url_of(servers).replace("//", "//me:secret@")
        ours, others = (LockClient.from_url(url, request_timeout=30) for _ in range(2))
        async with ours, others:
            store: Any = ours._bound().store
            assert "failover" in dict(await store.examine(ttl=30, within=30))
            lease = await ours.lock("a").acquire()
            async with waiting(others.lock("a")) as first, waiting(ours.lock("a")) as second:
                leader_of(servers).kill()
                assert await lease.extend() > 0
                assert not first.done()
                assert await lease.release() is True
                async with await first as handed:
                    assert not second.done()
                assert lease.fencing_token < handed.fencing_token < (await second).fencing_token
