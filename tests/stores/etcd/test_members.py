"""Three members, of which one dies, is silent, or is alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from aiodlock import LockClient
from tests.contract import waiters
from tests.holders import hears
from tests.stores.etcd.server import EtcdServer, cluster, kinds_at, url_of
from tests.until import until

pytestmark = pytest.mark.deep


@pytest.fixture
async def members() -> AsyncIterator[list[EtcdServer]]:
    """The leader is the first."""
    with cluster() as made:
        leads = {member: await member.is_leader() for member in made}
        yield sorted(made, key=lambda member: not leads[member])


async def test_lock_and_queue_outlive_the_leader(members: list[EtcdServer]) -> None:
    url = url_of(*members)
    assert "failover" in await kinds_at(url)
    assert "etcd-one-address" in await kinds_at(members[0].url)
    async with (
        LockClient.from_url(url, request_timeout=10) as ours,
        LockClient.from_url(url) as others,
    ):
        async with ours.lock("a") as lease:
            waiting = asyncio.create_task(others.lock("a").acquire(wait_timeout=30))
            await until(lambda: waiters(ours, 1))
            members[0].kill()
            assert await lease.extend() > 20
            await until(lambda: hears(others), 10)
            assert not waiting.done()
        assert (await waiting).fencing_token == lease.fencing_token + 1  # It kept its place.
    assert "etcd-member-away" in await kinds_at(url)


async def test_silent_member_is_left_before_a_short_lease_ends(members: list[EtcdServer]) -> None:
    url = url_of(*reversed(members))
    async with (
        LockClient.from_url(url, request_timeout=30) as locks,
        locks.lock("a", ttl=3) as lease,
    ):
        members[-1].pause()
        async with LockClient.from_url(url) as newcomer:
            assert await newcomer.lock("a").try_acquire(wait_timeout=3.5) is None
        assert lease.state == "held"


async def test_holder_at_a_member_without_a_majority_is_told_in_time(
    members: list[EtcdServer],
) -> None:
    """A leader that is alone goes on renewing lives for a while: that must not count."""
    async with LockClient.from_url(members[0].url) as locks:
        lease = await locks.lock("a", ttl=2).acquire(wait_timeout=10)
        for member in members[1:]:
            member.pause()
        await asyncio.sleep(2)
        assert not lease.is_held
        for member in members[1:]:
            member.resume()
