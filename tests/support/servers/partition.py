"""A network partition between a Sentinel primary, with some clients, and everything else."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from redis.exceptions import ResponseError

from aiodlock.testing import LockServer
from tests.support.proxy import ChaosProxy
from tests.support.servers.redis import (
    HOST,
    SERVICE,
    SentinelDeployment,
    execute_command,
    get_info,
    wait_until_healthy,
)


async def configure_sentinels(deployment: SentinelDeployment, option: str, seconds: float) -> None:
    """Set one of the Sentinels' durations, such as "down-after-milliseconds"."""
    for sentinel in deployment.sentinels:
        await execute_command(sentinel, "SENTINEL", "SET", SERVICE, option, int(seconds * 1000))


@asynccontextmanager
async def replicate_through_proxy(deployment: SentinelDeployment) -> AsyncIterator[ChaosProxy]:
    """Yield a proxy between the replica and its primary. A black hole there silences the replica.

    The Sentinels still reach the primary, so they fail over only when they are asked to.
    """
    primary, replica = await deployment.get_master(), await deployment.get_replica()
    # After this timeout, the Sentinels would point the replica straight at the primary again.
    await configure_sentinels(deployment, "failover-timeout", 600)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(configure_sentinels, deployment, "failover-timeout", 1.5)
        link = await stack.enter_async_context(ChaosProxy(primary.port, is_resp=False))
        stack.push_async_callback(_replicate_directly, deployment)
        await execute_command(replica, "REPLICAOF", HOST, link.port)
        await wait_until_replicating(primary, replica)
        yield link


async def wait_until_replicating(primary: LockServer, replica: LockServer) -> None:
    async def find_problem() -> str:
        replica_info = await get_info(replica, "replication")
        primary_info = await get_info(primary, "replication")
        is_linked = replica_info.get("master_link_status") == "up"
        is_online = primary_info.get("slave0", {}).get("state") == "online"
        return "" if is_linked and is_online else f"{primary_info}, {replica_info}"

    await wait_until_healthy(find_problem)


async def promote_replica(deployment: SentinelDeployment) -> None:
    """Have the Sentinels fail over, and wait until they all name the new primary."""
    old_primary = await deployment.get_master()

    async def request_failover() -> str:
        try:
            await deployment.fail_over()
        except ResponseError as error:  # The Sentinel does not yet consider the replica ready.
            await asyncio.sleep(0.1)
            return str(error)
        return ""

    await wait_until_healthy(request_failover)
    await deployment.wait_for_failover(old_primary)


async def _replicate_directly(deployment: SentinelDeployment) -> None:
    primary, replica = await deployment.get_master(), await deployment.get_replica()
    if replica.process.poll() is None:
        await execute_command(replica, "REPLICAOF", HOST, primary.port)
