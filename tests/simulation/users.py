"""The process on one host: a client with tasks that lock."""

from __future__ import annotations

import asyncio
import random
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from redis.asyncio import Redis

from aiodlock import Lease, LockClient, Observer
from tests.simulation.lease_checker import LeaseChecker, LeaseRecord
from tests.simulation.scheduler import SimulatedHost
from tests.simulation.workload import PREFIX, LockChoice, LockOperation, WorkloadOptions
from tests.support.compat import MINIMAL_HANDSHAKE_OPTIONS
from tests.support.internals import get_controller

# Of one task: more only take longer.
_MAX_OPERATIONS: Final = 15

OBSERVER: Observer | None = None
"""Of every client, where a test wants to listen."""


class ClientProcess:
    def __init__(
        self,
        host: SimulatedHost,
        checker: LeaseChecker,
        options: WorkloadOptions,
        rng: random.Random,
        *,
        tasks: int,
        closes_at: float | None,
    ) -> None:
        self.host = host
        self.checker = checker
        self.options = options
        self.is_closing = False
        self.is_finished = False
        self.open_leases: dict[LeaseRecord, Lease] = {}
        self.shared_choices: dict[str, LockChoice] = {}
        self.client: LockClient
        self._closes_at = closes_at
        self._rngs = [random.Random(rng.random()) for _ in range(tasks)]
        host.loop.call_soon(self._start)

    def on_killed(self) -> None:
        self.is_finished = True
        for record, lease in self.open_leases.items():
            self.checker.end_lease(record, get_controller(lease).deadline)
        self.checker.remove_host(self.host)

    def record(self, kind: str, *details: object) -> None:
        """Write it into the history; what is destroyed after the end does not count."""
        if not self.is_finished:
            self.host.scheduler.record(kind, self.host.name, *details)

    def _start(self) -> None:
        self._main = self.host.loop.create_task(self._run(), name="crew")
        self._main.add_done_callback(self._on_done)

    def _on_done(self, main: asyncio.Task[None]) -> None:
        self.record("end")
        if not main.cancelled() and (error := main.exception()) and not self.is_finished:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            self.host.scheduler.report_violation(
                "error", f"{error!r} in {frame.name}:{frame.lineno}"
            )
        self.is_finished = True

    async def _run(self) -> None:
        """One session; two where the client is closed in the middle, and entered again."""
        servers = [create_redis(node, self.options) for node in self.options.nodes]
        self.client = create_client(servers, self.options, label=self.host.name)
        await self._run_client(self._closes_at)
        if self._closes_at is not None:
            await self._run_client(None)
        for server in servers:
            await server.aclose()

    async def _run_client(self, closes_at: float | None) -> None:
        self.is_closing = False
        self.shared_choices.clear()
        async with self.client:
            tasks = [asyncio.create_task(self._run_task(rng)) for rng in self._rngs]
            closes_in = None
            if closes_at is not None:
                closes_in = max(0.0, closes_at - self.host.scheduler.now)
            await asyncio.wait(tasks, timeout=closes_in)
            self.is_closing = True
            self.record("close")
            self._end_unscoped_leases()
        await asyncio.wait(tasks)
        for task in tasks:
            task.result()

    def _end_unscoped_leases(self) -> None:
        """A client that closes releases leases that no block holds."""
        for record, lease in self.open_leases.items():
            if not record.has_scope:
                self.checker.end_lease(record, get_controller(lease).deadline)
                self.checker.expect_cleanup(
                    self.host, record.name, record.requested_at, may_linger=True
                )

    async def _run_task(self, rng: random.Random) -> None:
        await asyncio.sleep(rng.random() * 0.5)
        for _ in range(_MAX_OPERATIONS):
            if self.host.scheduler.now >= self.options.until_s or self.is_closing:
                break
            task = asyncio.create_task(self._run_operation(rng))
            await asyncio.wait((task,))
            if not task.cancelled():
                task.result()
            await asyncio.sleep(rng.choice((0.0, 0.001, 0.2)) * rng.random())

    async def _run_operation(self, rng: random.Random) -> None:
        await LockOperation(self, rng).run()


def create_redis(node: str, options: WorkloadOptions) -> Redis:
    return Redis(host=node, port=1, protocol=options.protocol, **MINIMAL_HANDSHAKE_OPTIONS)


def create_client(servers: Sequence[Redis], options: WorkloadOptions, *, label: str) -> LockClient:
    factory: Callable[..., LockClient]
    if len(servers) == 1:
        factory = partial(LockClient, servers[0])
    else:
        factory = partial(LockClient.quorum, servers, fencing=options.fencing)
    return factory(
        prefix=PREFIX,
        ttl=options.ttl_s,
        request_timeout=options.request_timeout_s,
        label=label,
        observer=OBSERVER,
    )
