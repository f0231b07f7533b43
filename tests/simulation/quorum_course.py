"""The course of one simulation over a quorum of servers."""

from __future__ import annotations

import random
from typing import Final

from aiodlock import Backoff
from tests.simulation.config import SimulationConfig
from tests.simulation.quorum_chaos import QuorumFaultInjector
from tests.simulation.quorum_referee import QuorumLeaseChecker
from tests.simulation.scenario import Simulation
from tests.simulation.scheduler import SimulatedHost
from tests.simulation.users import create_client, create_redis

# What a newcomer needs beside the ttl that may stand, and a pause between its tries.
_NEWCOMER_SLACK_S: Final = 0.5


class QuorumSimulation(Simulation):
    create_config = SimulationConfig.random_quorum
    checker_class = QuorumLeaseChecker
    injector_class = QuorumFaultInjector
    injector: QuorumFaultInjector
    checker: QuorumLeaseChecker

    def _check_at_end(self) -> None:
        """No lease came back to life; who comes now gets the lock when the last ttl is over."""
        self.checker.check_revived()
        self._has_newcomers = True
        self.scheduler.run(until=max(self.scheduler.now, self.injector.all_up_at) + 0.1)
        options = self.config.options
        for name in options.names:
            host = self.add_host(f"newcomer-{name}", random.Random(name))
            task = host.loop.create_task(self._run_newcomer(host, name))
            started_at = self.scheduler.now
            timeout_s = options.max_ttl_s * 1.01 + Backoff().maximum + _NEWCOMER_SLACK_S
            if not self.scheduler.run(until=started_at + timeout_s, is_finished=task.done):
                self.scheduler.report_violation(
                    "7 live", f"a newcomer waits for {timeout_s:.3f} s for {name!r}"
                )
            elif error := task.exception():
                self.scheduler.report_violation("7 live", f"a newcomer had {error!r}")
            task.cancel()
            self.scheduler.run(until=self.scheduler.now + 1.0)

    async def _run_newcomer(self, host: SimulatedHost, name: str) -> None:
        options = self.config.options
        servers = [create_redis(node, options) for node in options.nodes]
        async with create_client(servers, options, label=host.name) as client, client.lock(name):
            self.scheduler.record("newcomer", name)
        for server in servers:
            await server.aclose()
