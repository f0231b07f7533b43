"""Partitions of a real Sentinel deployment, and the faults that must not be mistaken for one."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from aiodlock import LockClient, LostReason, ServerUnreachableError
from aiodlock.testing import lock_server
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.proxy import ChaosProxy
from tests.support.redis import traffic
from tests.support.servers import partition as partitions
from tests.support.servers.redis import (
    HOST,
    SERVICE,
    create_acl_user,
    execute_command,
    get_info,
    start_sentinels,
)

pytestmark = pytest.mark.deep

CAUSE = "cut off by a network partition"
# With a `down-after-milliseconds` of 1 s, a client that is cut off finds out within 4.5 s.
VERDICT_S = 5.0


class Network:
    """The proxies through which the replica reaches the primary, and a client the Sentinels."""

    def __init__(self, deployment, stack, link, sentinel_proxies):
        self.deployment = deployment
        self.stack = stack
        self.link = link
        self.sentinel_proxies = sentinel_proxies

    async def connect(self, *, listed=3, login="", **options):
        """Return a client on the primary's side, which has heard from each listed Sentinel."""
        proxies = self.sentinel_proxies[:listed]
        hosts = ",".join(f"{HOST}:{proxy.port}" for proxy in proxies)
        url = f"redis+sentinel://{login}{hosts}/{SERVICE}"
        locks = await self.stack.enter_async_context(LockClient.from_url(url, ttl=120, **options))
        await wait_until_usable(locks)
        reachable = [proxy for proxy in proxies if proxy.forwarding.is_set()]
        await wait_until(lambda: all(proxy.requests["SENTINEL"] > 2 for proxy in reachable))
        return locks

    def silence_sentinels(self, count=3):
        for proxy in self.sentinel_proxies[:count]:
            proxy.black_hole()

    def partition(self):
        self.link.black_hole()
        self.silence_sentinels()

    def heal(self):
        for proxy in (self.link, *self.sentinel_proxies):
            proxy.heal(deliver=False)


@pytest.fixture
async def deployment():
    async with start_sentinels(down_after_s=60) as created:
        yield created


@pytest.fixture
async def network(deployment):
    await set_replica_priority(deployment, 0)  # Load on the machine must not start a failover.
    await partitions.configure_sentinels(deployment, "down-after-milliseconds", 1)
    async with AsyncExitStack() as stack:
        link = await stack.enter_async_context(partitions.replicate_through_proxy(deployment))
        proxies = [
            await stack.enter_async_context(ChaosProxy(sentinel.port))
            for sentinel in deployment.sentinels
        ]
        network = Network(deployment, stack, link, proxies)
        yield network
        network.heal()


async def set_replica_priority(deployment, priority):
    replica = await deployment.get_replica()
    await execute_command(replica, "CONFIG", "SET", "replica-priority", priority)


async def wait_until_usable(locks):
    async def is_usable():
        with suppress(ServerUnreachableError):
            async with locks.lock("probe", ttl=30, wait_timeout=HANG_TIMEOUT_S):
                return True
        return False

    await wait_until(is_usable)


async def cut_off_holder(network, locks):
    """Start a partition, and wait until it has ended a lease that no replica knows of."""
    lease = await locks.lock("a").acquire()
    network.partition()
    with suppress(ServerUnreachableError):  # On a slow machine, the client may be cut off already.
        await lease.extend()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        assert await lease.wait_lost() is LostReason.PARTITIONED
    return lease


def count_cut_off_warnings(caplog):
    return sum("Locks are unavailable" in line for line in traffic.logged_warnings(caplog))


async def test_client_is_cut_off_and_recovers_without_a_failover(network, caplog):
    locks = await network.connect()
    lease = await cut_off_holder(network, locks)
    with pytest.raises(ServerUnreachableError, match=CAUSE):
        await locks.lock("b").acquire(wait_timeout=3)
    network.heal()
    await wait_until_usable(locks)
    await lease.release()
    assert not (await locks.lock("a").inspect()).held
    assert count_cut_off_warnings(caplog) == 1


async def test_client_is_cut_off_and_recovers_on_the_promoted_replica(network, deployment):
    locks = await network.connect()
    lease = await cut_off_holder(network, locks)
    await partitions.configure_sentinels(deployment, "down-after-milliseconds", 60)
    await set_replica_priority(deployment, 100)
    await partitions.promote_replica(deployment)
    async with LockClient.from_url(deployment.url, ttl=120) as other_side:
        await wait_until_usable(other_side)
        async with other_side.lock("b"):
            # The old primary would grant this lock, because it has never heard of it.
            with pytest.raises(ServerUnreachableError, match=CAUSE):
                await locks.lock("b").acquire(wait_timeout=3)
            network.heal()
            await wait_until_usable(locks)
            assert await locks.lock("b").try_acquire() is None
    await lease.release()


async def start_endless_full_sync(network):
    """Add a replica, and return the proxy through which it waits for the primary's snapshot."""
    primary = await network.deployment.get_master()
    await execute_command(primary, "CONFIG", "SET", "repl-diskless-sync", "yes")
    await execute_command(primary, "CONFIG", "SET", "repl-diskless-sync-delay", 600)
    link = await network.stack.enter_async_context(ChaosProxy(primary.port, is_resp=False))
    network.stack.callback(link.heal, deliver=False)
    options = ("--replica-priority", "0", "--replicaof", HOST, str(link.port))
    await network.stack.enter_async_context(lock_server(*options))

    async def is_syncing():
        replica = (await get_info(primary, "replication")).get("slave1", {})
        return replica.get("state") == "wait_bgsave"

    await wait_until(is_syncing)
    return link


async def test_replica_in_a_full_sync_neither_hides_a_partition_nor_ends_it(network):
    """The primary reports a lag of 0 for such a replica, even if it is silent."""
    locks = await network.connect()
    link = await start_endless_full_sync(network)
    link.black_hole()
    lease = await cut_off_holder(network, locks)
    link.heal()
    with pytest.raises(ServerUnreachableError, match=CAUSE):
        await locks.lock("b").acquire(wait_timeout=3)
    primary = await network.deployment.get_master()
    await execute_command(primary, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    await wait_until_usable(locks)
    await lease.release()


async def silence_only_the_sentinels(network):
    locks = await network.connect()
    network.silence_sentinels()
    return locks


async def silence_the_replica_and_a_minority(network):
    locks = await network.connect()
    network.link.black_hole()
    network.silence_sentinels(1)
    return locks


async def stop_the_replica_and_silence_the_sentinels(network):
    locks = await network.connect()
    (await network.deployment.get_replica()).kill()
    network.silence_sentinels()
    return locks


async def lose_the_sentinels_long_after_the_replica(network):
    locks = await network.connect()
    network.link.black_hole()
    await asyncio.sleep(7)
    network.silence_sentinels()
    return locks


async def lose_sentinels_that_were_never_reached(network):
    network.sentinel_proxies[1].black_hole()
    network.sentinel_proxies[2].black_hole()
    locks = await network.connect()
    network.partition()
    return locks


async def keep_another_replica_working(network):
    primary = await network.deployment.get_master()
    replica = await network.stack.enter_async_context(lock_server("--replica-priority", "0"))
    await execute_command(replica, "REPLICAOF", HOST, primary.port)
    await partitions.wait_until_replicating(primary, replica)
    locks = await network.connect()
    network.partition()
    return locks


async def list_one_address(network):
    locks = await network.connect(listed=1)
    network.partition()
    return locks


async def end_before_a_failover_is_possible(network):
    await partitions.configure_sentinels(network.deployment, "down-after-milliseconds", 600)
    locks = await network.connect()
    network.partition()
    return locks


async def deny_info(network):
    primary = await network.deployment.get_master()
    rules = ("~*", "&*", "+@all", "-info")
    user = await network.stack.enter_async_context(create_acl_user(primary, *rules))
    locks = await network.connect(login=f"{user.name}:{user.password}@")
    network.partition()
    return locks


async def turn_the_rule_off(network):
    locks = await network.connect(failover_grace=0)
    network.partition()
    return locks


@pytest.mark.parametrize(
    "start_fault",
    [
        silence_only_the_sentinels,
        silence_the_replica_and_a_minority,
        stop_the_replica_and_silence_the_sentinels,
        lose_the_sentinels_long_after_the_replica,
        lose_sentinels_that_were_never_reached,
        list_one_address,
        end_before_a_failover_is_possible,
        deny_info,
        turn_the_rule_off,
        keep_another_replica_working,
    ],
)
async def test_fault_raises_no_false_alarm(network, caplog, start_fault):
    locks = await start_fault(network)
    async with locks.lock("a", wait_timeout=HANG_TIMEOUT_S):
        await asyncio.sleep(VERDICT_S)
        async with locks.lock("b", wait_timeout=HANG_TIMEOUT_S):
            pass
    assert count_cut_off_warnings(caplog) == 0
