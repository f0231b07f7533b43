"""A Redis primary whose address can move to a replica, as in a managed service."""

import asyncio
from contextlib import suppress

from aiodlock import LockClient, ServerUnreachableError
from aiodlock.testing import lock_server
from tests.chaos.backends.redis import SingleServer, interrupt_replication
from tests.chaos.config import ClientConfig
from tests.chaos.faults import CLIENT_FAULTS, ChaosEnvironment, ChaosPlan, FaultType
from tests.chaos.history import ALL, FaultScope
from tests.support.internals import _gate
from tests.support.servers.redis import HOST, execute_command, get_info


class MovingAddress(SingleServer):
    """Its holders are as slow to notice a silent server as the grace period must allow for.

    They have the default `request_timeout`, and no other task's requests reveal the new server.
    """

    server_args = ("--repl-diskless-sync-delay", "0")
    ttls_s = (2.0, 5.0, 6.0)
    expiry_s = max(ttls_s)
    request_timeout_s = 2.0
    grace_s = _gate.PROMOTION_GRACE_PERIOD_S
    shares_clients = False

    async def start_servers(self) -> ClientConfig:
        config = await super().start_servers()
        replica = lock_server(*self.server_args, "--replicaof", HOST, str(self.server.port))
        self.replica = await self.enter_async_context(replica)
        return config

    async def find_problem(self) -> str:
        status = (await get_info(self.replica, "replication"))["master_link_status"]
        return "" if status == "up" else "the replica has not synchronized"


async def replace_frozen_primary(env: ChaosEnvironment[MovingAddress]) -> FaultScope:
    """Freeze the primary with its connections open, and at once give its port to a replica."""
    primary, replica = env.deployment.server, env.deployment.replica
    async with interrupt_replication(replica, env.choose_long_s()):
        await execute_command(primary, "CONFIG", "SET", "port", 0)
        primary.pause()
        await execute_command(replica, "REPLICAOF", "NO", "ONE")
    await execute_command(replica, "CONFIG", "SET", "port", primary.port)
    primary._process, replica._process = replica._process, primary._process
    async with LockClient.from_url(primary.url) as newcomer:  # The grace period starts now.
        with suppress(ServerUnreachableError):
            await newcomer.lock("newcomer").inspect()
    await asyncio.sleep(env.deployment.request_timeout_s)
    replica.kill()  # This is the former primary.
    await env.deployment.restart(replica)
    return ALL


REPLACE = FaultType("replace a frozen primary", replace_frozen_primary, "late holders")
PLANS = (
    ChaosPlan(
        "address", "One address that moves to a replica", MovingAddress, (*CLIENT_FAULTS, REPLACE)
    ),
)
