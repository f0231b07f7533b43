"""Three members, of which one dies, is silent, or is alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from aiodlock import LockClient
from tests.contract.cases import waiters
from tests.support.holders import hears
from tests.support.polling import until
from tests.support.servers.etcd import EtcdServer, EtcdWorld, cluster, kinds_at, url_of

pytestmark = pytest.mark.deep


@pytest.fixture
async def members() -> AsyncIterator[list[EtcdServer]]:
    """The leader is the first."""
    with cluster() as made:

        async def find_leader() -> bool:
            made.append(made.pop(0))
            return await made[0].is_leader()

        await until(find_leader)
        yield made


async def test_lock_and_queue_outlive_the_leader(members: list[EtcdServer]) -> None:
    url = url_of(*members)
    assert "failover" in await kinds_at(url)
    assert "etcd-one-address" in await kinds_at(members[0].url)
    async with (
        LockClient.from_url(url, request_timeout=30) as ours,
        LockClient.from_url(url, request_timeout=30) as others,
    ):
        async with ours.lock("a", ttl=120) as lease:
            waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=90))
            await until(lambda: waiters(ours, 1))
            world = EtcdWorld(members[1])
            before, _ = await world.keys("a")
            members[0].kill()
            # A frozen leader could come back and revoke the etcd lease that it knew.
            await lease.extend()
            assert (await world.keys("a"))[0]["lease"] != before["lease"]
            await until(lambda: hears(others))
            assert not waiting.done()
        assert (await waiting).fencing_token == lease.fencing_token + 1  # It kept its place.
    assert "etcd-member-away" in await kinds_at(url)


async def test_holder_at_a_member_without_a_majority_is_told_in_time(
    members: list[EtcdServer],
) -> None:
    """A leader that is alone goes on renewing lives for a while: that must not count."""
    async with LockClient.from_url(members[0].url) as locks:
        lease = await locks.lock("a", ttl=2).acquire(wait_timeout=30)
        for member in members[1:]:
            member.pause()
        await asyncio.sleep(2)
        assert not lease.is_held
        for member in members[1:]:
            member.resume()
