"""Runs one plan: starts servers and workers, injects faults, and checks the history."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from aiodlock.testing import lock_server
from tests.chaos.checker import MAX_RECOVERY_S, SLACK_S, CheckResult, RunHistory, check_history
from tests.chaos.config import ServerAddresses
from tests.chaos.faults import ChaosEnvironment, FaultType, InjectedFault, inject_fault
from tests.chaos.fenced_counter import FencedCounter
from tests.chaos.journal import WorkerLog, now_ns
from tests.chaos.plans import ChaosPlan
from tests.chaos.worker import waits_indefinitely
from tests.chaos.worker_pool import FINISH_TIMEOUT_S, READY_TIMEOUT_S, TASKS_PER_WORKER, WorkerPool
from tests.support.internals import NS_PER_S
from tests.support.processes import contenders
from tests.support.proxy import ChaosProxy
from tests.support.redis.keys import get_ttls, leftover_keys
from tests.support.servers import redis as redis_servers

WORKERS = 3
FAULT_GAP_RANGE_S = (0.1, 0.5)
SETTLE_TIMEOUT_S = 20.0
# The cleanup check waits for the queue to expire, but not for tombstones, which last 60 s.
QUEUE_TTL_S = 12.0
TOMBSTONE_TTL_S = 60.0
FENCE_TTL_S = 86_400.0
MAX_OVERTIME_S = 40.0
"""Maximum extra time for a plan whose faults have not all been exercised yet."""


@dataclass(frozen=True)
class FaultStats:
    fault_type: FaultType
    injected: int
    hit_holder: int
    hit_waiter: int
    losses: int

    @property
    def is_exercised(self) -> bool:
        hits = (
            self.hit_holder if self.fault_type.needs_holder else self.hit_holder + self.hit_waiter
        )
        return hits > 0 and (self.losses > 0 or not self.fault_type.needs_loss)


@dataclass(frozen=True)
class PlanResult:
    plan: ChaosPlan
    seed: int
    seconds: float
    fault_stats: list[FaultStats]
    check: CheckResult

    @property
    def problems(self) -> list[str]:
        """The violations, plus any fault type that never affected a client."""
        unexercised = [
            stats.fault_type.name for stats in self.fault_stats if not stats.is_exercised
        ]
        return [
            *self.check.violations,
            *(f"fault not exercised: {name} never affected its target" for name in unexercised),
        ]


async def run_plan(
    plan: ChaosPlan,
    *,
    seed: int,
    seconds: float,
    folder: Path | None = None,
    until: Callable[[Path], bool] = lambda _: True,
) -> PlanResult:
    """Run `plan`, injecting faults for at least `seconds`.

    Injection continues for up to `MAX_OVERTIME_S` more, until every fault type has affected a
    client and `until(folder)` is true. If `folder` is given, the journals are kept there.
    """
    timeout_s = (
        seconds + MAX_OVERTIME_S + READY_TIMEOUT_S + SETTLE_TIMEOUT_S + FINISH_TIMEOUT_S + 60
    )
    with contextlib.ExitStack() as stack:
        if folder is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aiodlock-")))
        folder.mkdir(parents=True, exist_ok=True)
        create_pool = functools.partial(
            WorkerPool, name=contenders.NAME, seed=seed, workers=WORKERS, folder=folder
        )
        async with asyncio.timeout(timeout_s), _start_environment(plan, seed, create_pool) as env:
            started_ns = now_ns()
            wall_offset_ns = time.time_ns() - started_ns
            injected = await _inject_faults(plan, env, seconds, functools.partial(until, folder))
            await env.pool.wait_ready()
            faults_ended_ns = now_ns()
            env.pool.broadcast("calm")
            await _wait_for_recovery(env.pool, faults_ended_ns)
            settled_ns = now_ns()
            stuck = await env.pool.finish()
            remaining_keys = await _find_leftover_keys(env)
            logs, resource = env.pool.logs, FencedCounter(folder / "resource").catch_up()
    run = RunHistory(
        injected,
        logs,
        resource,
        started_ns,
        faults_ended_ns,
        settled_ns,
        stuck,
        remaining_keys,
        wall_offset_ns,
    )
    fault_stats = [
        _compute_fault_stats(fault_type, logs, injected) for fault_type in plan.fault_types
    ]
    return PlanResult(
        plan, seed, (now_ns() - started_ns) / NS_PER_S, fault_stats, check_history(run)
    )


async def _inject_faults(
    plan: ChaosPlan, env: ChaosEnvironment, seconds: float, until: Callable[[], bool]
) -> list[InjectedFault]:
    """Inject all fault types in random rounds, then repeat those not yet exercised."""
    injected: list[InjectedFault] = []
    started_at = time.monotonic()
    pending: list[FaultType] = []
    while (elapsed_s := time.monotonic() - started_at) < seconds + MAX_OVERTIME_S:
        if elapsed_s >= seconds:
            fault_stats = [
                _compute_fault_stats(fault_type, env.pool.logs, injected)
                for fault_type in plan.fault_types
            ]
            unexercised = [stats.fault_type for stats in fault_stats if not stats.is_exercised]
            if not unexercised and until():
                break
            pending = [
                fault_type for fault_type in pending if fault_type in unexercised
            ] or unexercised
        if not pending:
            pending = env.rng.sample(plan.fault_types, len(plan.fault_types))
        if pending:
            injected.append(await inject_fault(pending.pop(), env))
        await asyncio.sleep(env.rng.uniform(*FAULT_GAP_RANGE_S))
    return injected


def _compute_fault_stats(
    fault_type: FaultType, logs: list[WorkerLog], injected: list[InjectedFault]
) -> FaultStats:
    matching = [fault for fault in injected if fault.fault_type is fault_type]
    holds = [hold for log in logs for hold in log.holds]
    waits = [wait for log in logs for wait in log.waits]
    return FaultStats(
        fault_type,
        injected=len(matching),
        hit_holder=sum(
            fault.scope.was_holder or any(map(fault.affects, holds)) for fault in matching
        ),
        hit_waiter=sum(any(map(fault.affects, waits)) for fault in matching),
        losses=sum(
            hold.was_lost and any(fault.affects(hold) for fault in matching) for hold in holds
        ),
    )


async def _wait_for_recovery(pool: WorkerPool, faults_ended_ns: int) -> None:
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    at_least_until = time.monotonic() + MAX_RECOVERY_S / 4
    while time.monotonic() < deadline:
        served = {
            (hold.worker, hold.task)
            for log in pool.logs
            for hold in log.holds
            if hold.enter_ns > faults_ended_ns and waits_indefinitely(hold.task)
        }
        expected = sum(waits_indefinitely(task) for task in range(TASKS_PER_WORKER)) * len(
            pool.live_workers
        )
        if len(served) >= expected and time.monotonic() > at_least_until:
            return
        await asyncio.sleep(0.1)


async def _find_leftover_keys(env: ChaosEnvironment) -> list[str]:
    """Return the keys that outlive the queue's TTL or that have a missing or excessive TTL."""
    deadline = time.monotonic() + QUEUE_TTL_S + SLACK_S
    primaries = [await env.sentinel.get_master()] if env.sentinel is not None else env.servers
    while True:
        keys: list[str] = []
        for server in primaries:
            async with redis_servers.admin_client(server) as redis:
                keys += await leftover_keys(redis, ignore_tombstones=True)
                for key, ttl_ms in (await get_ttls(redis)).items():
                    max_ttl_s = FENCE_TTL_S if key.endswith(":fence") else TOMBSTONE_TTL_S
                    if not 0 < ttl_ms <= max_ttl_s * 1000 and ttl_ms != -2:
                        keys.append(f"{key} with a TTL of {ttl_ms} ms")
        if not keys or time.monotonic() > deadline:
            return keys
        await asyncio.sleep(0.1)


@asynccontextmanager
async def _start_environment(
    plan: ChaosPlan, seed: int, create_pool: Callable[[ServerAddresses], WorkerPool]
) -> AsyncIterator[ChaosEnvironment]:
    """Start the plan's servers and workers, and wait until the workers are ready."""
    async with contextlib.AsyncExitStack() as stack:
        proxy = deployment = cluster = None
        if plan.topology == "server":
            servers = [await stack.enter_async_context(lock_server(*plan.server_args))]
            proxy = await stack.enter_async_context(ChaosProxy(servers[0].port))
            addresses = ServerAddresses(urls=(servers[0].url, proxy.url))
        elif plan.topology == "sentinel":
            deployment = await stack.enter_async_context(redis_servers.start_sentinels())
            servers = deployment.servers
            addresses = ServerAddresses(
                sentinels=tuple(sentinel.port for sentinel in deployment.sentinels)
            )
        else:
            cluster = await stack.enter_async_context(redis_servers.start_cluster())
            servers = cluster.nodes
            addresses = ServerAddresses(cluster=tuple(node.port for node in cluster.nodes))
        async with create_pool(addresses) as pool:
            yield ChaosEnvironment(
                contenders.NAME, pool, random.Random(seed), servers, proxy, deployment, cluster
            )
