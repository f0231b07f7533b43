"""A Redis primary whose address can move to a replica, as in a managed service."""

import asyncio

from aiodlock.testing import lock_server
from tests.chaos.backends.redis import SingleServer, interrupt_replication
from tests.chaos.deployment import wait_until_solved
from tests.chaos.faults import CLIENT_FAULTS, ChaosEnvironment, ChaosPlan, FaultType
from tests.chaos.history import ALL, FaultScope
from tests.support.internals import _gate
from tests.support.servers.redis import HOST, execute_command, get_info


class MovingAddress(SingleServer):
    """Its clients have the default `request_timeout`, which the grace period must allow for."""

    server_args = ("--repl-diskless-sync-delay", "0")
    ttls_s = (2.0, 5.0, 6.0)
    expiry_s = max(ttls_s)
    request_timeout_s = 2.0
    grace_s = _gate.PROMOTION_GRACE_PERIOD_S


async def replace_frozen_primary(env: ChaosEnvironment[MovingAddress]) -> FaultScope:
    """Freeze the primary with its connections open, and at once give its port to a replica."""
    primary = env.deployment.server
    replica_args = (*env.deployment.server_args, "--replicaof", HOST, str(primary.port))
    replica = await env.deployment.enter_async_context(lock_server(*replica_args))

    async def find_link_problem() -> str:
        status = (await get_info(replica, "replication"))["master_link_status"]
        return "" if status == "up" else "the replica has not synchronized"

    await wait_until_solved(find_link_problem)
    async with interrupt_replication(replica, env.choose_long_s()):
        await execute_command(primary, "CONFIG", "SET", "port", 0)
        primary.pause()
        await execute_command(replica, "REPLICAOF", "NO", "ONE")
    await execute_command(replica, "CONFIG", "SET", "port", primary.port)
    primary._process, replica._process = replica._process, primary._process
    await asyncio.sleep(env.deployment.grace_s)
    replica.kill()  # This is the former primary.
    return ALL


REPLACE = FaultType("replace a frozen primary", replace_frozen_primary, "late holders")
PLANS = (
    ChaosPlan(
        "address", "One address that moves to a replica", MovingAddress, (*CLIENT_FAULTS, REPLACE)
    ),
)
