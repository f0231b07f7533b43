"""Faults for the chaos tests. Each fault is a coroutine that returns when the fault ends."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal

from aiodlock.testing import LockServer
from tests.chaos.journal import HoldInterval, WaitInterval, now_ns
from tests.chaos.worker import is_proxied
from tests.chaos.worker_pool import TTLS_S, ChaosWorker, WorkerPool
from tests.support.internals import NS_PER_S, _keys
from tests.support.proxy import ChaosProxy, FaultRule
from tests.support.servers.redis import (
    HOST,
    LocalCluster,
    SentinelDeployment,
    ensure_running,
    execute_command,
    get_info,
    kill_or_pause,
    lock_slot,
    wait_until_healthy,
)

LONG_FAULT_S = max(TTLS_S) * 1.2
SHORT_FAULT_S = 0.3
PROXY_FAULT_TIMEOUT_S = 1.0
TARGET_HOLDER_PROBABILITY = 0.7
FIND_HOLDER_TIMEOUT_NS = 2 * NS_PER_S
# Longer than a hand-off plus a short body, so that faults target a holder in a slow body. Otherwise
# the key could name a waiter that has not confirmed its grant and has no lease to lose.
FIND_HOLDER_POLL_S = 0.12
FIND_HOLDER_ATTEMPTS = 20


@dataclass(frozen=True)
class FaultScope:
    """The clients that a fault affected.

    Attributes:
        worker: If set, only this worker was affected.
        proxied: Only the clients behind the proxy were affected.
        missed: The fault had no effect.
        since_ns: When the fault began, if it first had to wait for a target.
        was_holder: Redis listed the stopped worker as the holder, even if the worker did not know
            yet.
    """

    worker: int | None = None
    proxied: bool = False
    missed: bool = False
    since_ns: int = 0
    was_holder: bool = False

    def includes(self, interval: HoldInterval | WaitInterval) -> bool:
        if self.missed or (self.proxied and not is_proxied(interval.task)):
            return False
        return self.worker is None or self.worker == interval.worker


ALL, PROXIED, NOBODY = FaultScope(), FaultScope(proxied=True), FaultScope(missed=True)


@dataclass
class ChaosEnvironment:
    """The workers and servers of a run. The plan's topology decides which fields are set."""

    name: str
    pool: WorkerPool
    rng: random.Random
    servers: list[LockServer]
    proxy: ChaosProxy | None = None
    sentinel: SentinelDeployment | None = None
    cluster: LocalCluster | None = None
    keys: _keys.LockKeys = field(init=False)

    def __post_init__(self) -> None:
        self.keys = _keys.build_keys("aiodlock:", self.name)

    @property
    def active_proxy(self) -> ChaosProxy:
        """The proxy through which every second client reaches the server."""
        assert self.proxy is not None
        return self.proxy

    @property
    def server(self) -> LockServer:
        [server] = self.servers
        return server

    async def get_lock_value(self) -> str:
        return str(await execute_command(self.server, "GET", self.keys.lock) or "")

    def find_worker(self, value: str, *, proxied: bool = False) -> ChaosWorker | None:
        """Return the live worker that owns `value`. With `proxied`, match only proxied clients."""
        number, _, client = value.partition(":")[0].removeprefix("w").partition(".")
        if proxied and client != "1":
            return None
        return next((w for w in self.pool.live_workers if str(w.number) == number), None)

    async def get_holder(self) -> ChaosWorker | None:
        return self.find_worker(await self.get_lock_value())

    async def wait_for_stable_holder(self, *, proxied: bool = False) -> ChaosWorker | None:
        """Wait for a worker that holds the lock on two consecutive polls, or return None."""
        deadline_ns, previous = now_ns() + FIND_HOLDER_TIMEOUT_NS, ""
        while now_ns() < deadline_ns:
            value = await self.get_lock_value()
            worker = self.find_worker(value, proxied=proxied)
            if worker is not None and value == previous:
                return worker
            previous = value
            await asyncio.sleep(FIND_HOLDER_POLL_S)
        return None

    async def pause_victim(self) -> tuple[ChaosWorker, bool]:
        """Pause a worker, usually the holder. Return it and whether it holds the lock."""
        if self.rng.random() < TARGET_HOLDER_PROBABILITY:
            for _ in range(FIND_HOLDER_ATTEMPTS):
                if (worker := await self.wait_for_stable_holder()) is None:
                    break
                worker.pause()
                if await self.get_holder() is worker:
                    return worker, True
                worker.resume()
        worker = self.pool.random_worker()
        worker.pause()
        return worker, await self.get_holder() is worker


FaultInjector = Callable[[ChaosEnvironment], Awaitable[FaultScope]]


@dataclass(frozen=True)
class FaultType:
    name: str
    inject: FaultInjector
    may_overlap: bool = False  # docs/concepts/safety.md allows two holders after this fault.
    needs_holder: bool = True  # If False, affecting a waiter also counts as coverage.
    needs_loss: bool = False  # Counts as covered only if a holder lost its lease.


@dataclass(frozen=True)
class InjectedFault:
    """The time span and scope of one injected fault."""

    fault_type: FaultType
    begin_ns: int
    end_ns: int
    scope: FaultScope

    def affects(self, interval: HoldInterval | WaitInterval) -> bool:
        begin_ns, end_ns = interval_bounds(interval)
        return self.scope.includes(interval) and begin_ns <= self.end_ns and end_ns >= self.begin_ns


def interval_bounds(interval: HoldInterval | WaitInterval) -> tuple[int, int]:
    return (
        (interval.enter_ns, interval.leave_ns)
        if isinstance(interval, HoldInterval)
        else (interval.start_ns, interval.end_ns)
    )


async def inject_fault(fault_type: FaultType, env: ChaosEnvironment) -> InjectedFault:
    """Inject a fault once all workers are ready, since a starting worker cannot be affected."""
    await env.pool.wait_ready()
    begin_ns = now_ns()
    scope = await fault_type.inject(env)
    return InjectedFault(fault_type, max(begin_ns, scope.since_ns), now_ns(), scope)


# Worker faults


async def kill_worker(env: ChaosEnvironment) -> FaultScope:
    worker, was_holder = await env.pause_victim()
    since_ns = now_ns()
    worker.kill()
    env.pool.start_worker()
    return FaultScope(worker=worker.number, since_ns=since_ns, was_holder=was_holder)


async def pause_worker(max_duration_s: float, env: ChaosEnvironment) -> FaultScope:
    worker, was_holder = await env.pause_victim()
    since_ns = now_ns()
    await asyncio.sleep(max_duration_s * env.rng.uniform(0.8, 1.0))
    worker.resume()
    return FaultScope(worker=worker.number, since_ns=since_ns, was_holder=was_holder)


# Server faults


async def pause_server(max_duration_s: float, env: ChaosEnvironment) -> FaultScope:
    await env.wait_for_stable_holder()
    since_ns = now_ns()
    env.server.pause()
    try:
        await asyncio.sleep(max_duration_s * env.rng.uniform(0.8, 1.0))
    finally:
        env.server.resume()
    return FaultScope(since_ns=since_ns)


async def restart_server(env: ChaosEnvironment) -> FaultScope:
    """Kill and restart the server on the same port. The plan decides whether data persists."""
    await env.wait_for_stable_holder()
    since_ns = now_ns()
    env.server.kill()
    await asyncio.sleep(env.rng.uniform(0, SHORT_FAULT_S))
    env.server.restart()
    return FaultScope(since_ns=since_ns)


async def flush_scripts(env: ChaosEnvironment) -> FaultScope:
    await execute_command(env.server, "SCRIPT", "FLUSH")
    return ALL


async def kill_connections(env: ChaosEnvironment) -> FaultScope:
    for client_type in env.rng.choice([("NORMAL",), ("PUBSUB",), ("NORMAL", "PUBSUB")]):
        await execute_command(env.server, "CLIENT", "KILL", "TYPE", client_type)
    return ALL


async def flush_all(env: ChaosEnvironment) -> FaultScope:
    await execute_command(env.server, "FLUSHALL")
    return ALL


async def delete_keys(env: ChaosEnvironment) -> FaultScope:
    """Delete the lock key and a random subset of its auxiliary keys."""
    others = [env.keys.fence, env.keys.queue, env.keys.alive]
    side_keys = env.rng.sample(others, env.rng.randrange(4))
    return ALL if await execute_command(env.server, "DEL", env.keys.lock, *side_keys) else NOBODY


async def evict(env: ChaosEnvironment) -> FaultScope:
    """Lower `maxmemory` until the server evicts the lock key."""

    async def count_evicted() -> int:
        return int((await get_info(env.server, "stats"))["evicted_keys"])

    before = await count_evicted()
    await execute_command(
        env.server, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1
    )
    for _ in range(200):
        if not await execute_command(env.server, "EXISTS", env.keys.lock):
            break
    await execute_command(env.server, "CONFIG", "SET", "maxmemory", 0)
    return ALL if await count_evicted() > before else NOBODY


# Network faults, injected by the proxy


async def reset_connections(env: ChaosEnvironment) -> FaultScope:
    """Reset the command connections, the subscriber connections, or both."""
    connection_types: list[Literal["commands", "inbox"] | None] = [None, "commands", "inbox"]
    return (
        PROXIED if env.active_proxy.kill_connections(env.rng.choice(connection_types)) else NOBODY
    )


async def half_open_subscribers(env: ChaosEnvironment) -> FaultScope:
    return PROXIED if env.active_proxy.half_open_subscribers() else NOBODY


async def black_hole(env: ChaosEnvironment) -> FaultScope:
    """Block all traffic for up to `LONG_FAULT_S`, then either drop it or deliver it at once."""
    await env.wait_for_stable_holder(proxied=True)
    since_ns = now_ns()
    env.active_proxy.black_hole()
    try:
        await asyncio.sleep(LONG_FAULT_S * env.rng.uniform(0.2, 1.0))
    finally:
        env.active_proxy.heal(deliver=env.rng.random() < 0.5)
    return FaultScope(proxied=True, since_ns=since_ns)


async def inject_proxy_fault(
    start_fault: Callable[[ChaosProxy, float], FaultRule], env: ChaosEnvironment
) -> FaultScope:
    """Apply a proxy rule until it is exhausted or `PROXY_FAULT_TIMEOUT_S` has passed.

    `start_fault` receives a random delay in seconds, which may exceed the request timeout.
    """
    fault = start_fault(env.active_proxy, env.rng.uniform(0.1, 1.2))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PROXY_FAULT_TIMEOUT_S):
            await fault.exhausted.wait()
    if fault.hits:
        await asyncio.sleep(fault.seconds)
    env.active_proxy.heal()
    return PROXIED if fault.hits else NOBODY


# Sentinel faults


async def fail_over(env: ChaosEnvironment) -> FaultScope:
    """Run a planned failover while the master and the replica are both healthy."""
    assert env.sentinel is not None
    master = await env.sentinel.get_master()
    await env.sentinel.fail_over()
    await env.sentinel.wait_for_failover(master)
    await wait_until_healthy(env.sentinel.find_problem)
    return ALL


async def fail_over_unreplicated(env: ChaosEnvironment) -> FaultScope:
    """Interrupt replication briefly, then kill or pause the master."""
    deployment = env.sentinel
    assert deployment is not None
    master, replica = await deployment.get_master(), await deployment.get_replica()
    await execute_command(replica, "REPLICAOF", HOST, 1)
    await asyncio.sleep(SHORT_FAULT_S)
    kill_or_pause(master, env.rng.choice(["SIGSTOP", "SIGKILL"]))
    await deployment.wait_for_failover(master)
    ensure_running([master])
    # The Sentinels would also do this, but only after ten seconds.
    await execute_command(master, "REPLICAOF", HOST, replica.port)
    await wait_until_healthy(deployment.find_problem)
    return ALL


# Cluster faults


async def move_slot(env: ChaosEnvironment) -> FaultScope:
    """Migrate the lock's slot to another primary, pausing between the steps."""
    assert env.cluster is not None
    cluster, slot = env.cluster, lock_slot(env.name)
    source = await cluster.get_primary(slot)
    target = env.rng.choice([node for node in cluster.nodes if node is not source])
    await cluster.begin_move(slot, source, target)
    await asyncio.sleep(env.rng.uniform(0, SHORT_FAULT_S))
    await cluster.move_keys(slot, source, target)
    await asyncio.sleep(env.rng.uniform(0, SHORT_FAULT_S))
    await cluster.end_move(slot, source, target)
    return ALL
