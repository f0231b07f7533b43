"""What can strike whom: each fault is a coroutine that returns when it is over."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal

from aiodlock.testing import LockServer
from tests.chaos.journal import Stay, Wait, now_ns
from tests.chaos.worker import is_proxied
from tests.chaos.worker_pool import TTLS_S, Crew, Worker
from tests.support.internals import NS_PER_S, _keys
from tests.support.proxy import ChaosProxy, Fault
from tests.support.servers.redis import (
    HOST,
    Cluster,
    Watched,
    ask,
    info,
    make_run,
    slot_of,
    strike,
    well,
)

LONG_S = max(TTLS_S) * 1.2
SHORT_S = 0.3
PROXY_LIMIT_S = 1.0
AIMED = 0.7
SIGHT_NS = 2 * NS_PER_S
# Longer than a hand-off plus a short body, so that faults aim at a holder in a slow body. The key
# also names a waiter that has not confirmed its grant yet, and has no lease to lose.
SIGHT_POLL_S = 0.12
SIGHT_TRIES = 20


@dataclass(frozen=True)
class Scope:
    """Whom a fault concerns.

    Attributes:
        worker: This process alone.
        proxied: Those behind the proxy alone.
        missed: Nobody: it did not come to pass.
        since_ns: When it struck, if it took aim first.
        held: Redis named it as the holder while it was stopped, perhaps before it knew.
    """

    worker: int | None = None
    proxied: bool = False
    missed: bool = False
    since_ns: int = 0
    held: bool = False

    def has(self, one: Stay | Wait) -> bool:
        if self.missed or (self.proxied and not is_proxied(one.task)):
            return False
        return self.worker is None or self.worker == one.worker


ALL, PROXIED, NOBODY = Scope(), Scope(proxied=True), Scope(missed=True)


@dataclass
class Field:
    """Where faults strike; a plan has some of it."""

    name: str
    crew: Crew
    chance: random.Random
    servers: list[LockServer]
    proxy: ChaosProxy | None = None
    watched: Watched | None = None
    cluster: Cluster | None = None
    keys: _keys.Keys = field(init=False)

    def __post_init__(self) -> None:
        self.keys = _keys.keys_of("aiodlock:", self.name)

    @property
    def way(self) -> ChaosProxy:
        """To the server, for every second client."""
        assert self.proxy is not None
        return self.proxy

    @property
    def server(self) -> LockServer:
        [server] = self.servers
        return server

    async def value(self) -> str:
        return str(await ask(self.server, "GET", self.keys.lock) or "")

    def holder_in(self, value: str, *, proxied: bool = False) -> Worker | None:
        """The living worker whom *value* names; with *proxied*, by its second client only."""
        number, _, client = value.partition(":")[0].removeprefix("w").partition(".")
        if proxied and client != "1":
            return None
        return next((w for w in self.crew.living if str(w.number) == number), None)

    async def holder(self) -> Worker | None:
        return self.holder_in(await self.value())

    async def sighted(self, *, proxied: bool = False) -> Worker | None:
        """A holder that has been one for a moment already, if one comes."""
        give_up_ns, before = now_ns() + SIGHT_NS, ""
        while now_ns() < give_up_ns:
            value = await self.value()
            worker = self.holder_in(value, proxied=proxied)
            if worker is not None and value == before:
                return worker
            before = value
            await asyncio.sleep(SIGHT_POLL_S)
        return None

    async def stopped_victim(self) -> tuple[Worker, bool]:
        """A holder's worker mostly, else any, stopped; whether it is the holder's."""
        if self.chance.random() < AIMED:
            for _ in range(SIGHT_TRIES):
                if (worker := await self.sighted()) is None:
                    break
                worker.pause()
                if await self.holder() is worker:
                    return worker, True
                worker.resume()
        worker = self.crew.any()
        worker.pause()
        return worker, await self.holder() is worker


Strike = Callable[[Field], Awaitable[Scope]]


@dataclass(frozen=True)
class Kind:
    name: str
    strike: Strike
    may_overlap: bool = False  # Whether docs/explanation/safety.md allows two valid leases.
    needs_holder: bool = True  # Else it proves something, too, if it struck a waiter.
    needs_loss: bool = False  # It proves something only if somebody lost what it held.


@dataclass(frozen=True)
class Struck:
    """A fault that was injected: from when to when."""

    kind: Kind
    begin_ns: int
    end_ns: int
    scope: Scope

    def hit(self, one: Stay | Wait) -> bool:
        begin_ns, end_ns = span(one)
        return self.scope.has(one) and begin_ns <= self.end_ns and end_ns >= self.begin_ns


def span(one: Stay | Wait) -> tuple[int, int]:
    return (one.enter_ns, one.leave_ns) if isinstance(one, Stay) else (one.from_ns, one.to_ns)


async def inject(kind: Kind, field: Field) -> Struck:
    """Have it strike, once all workers are at it: one that starts is neither holder nor waiter."""
    await field.crew.ready()
    begin_ns = now_ns()
    scope = await kind.strike(field)
    return Struck(kind, max(begin_ns, scope.since_ns), now_ns(), scope)


# Workers.


async def kill_worker(field: Field) -> Scope:
    worker, held = await field.stopped_victim()
    since_ns = now_ns()
    worker.kill()
    field.crew.start()
    return Scope(worker=worker.number, since_ns=since_ns, held=held)


async def pause_worker(most_s: float, field: Field) -> Scope:
    worker, held = await field.stopped_victim()
    since_ns = now_ns()
    await asyncio.sleep(most_s * field.chance.uniform(0.8, 1.0))
    worker.resume()
    return Scope(worker=worker.number, since_ns=since_ns, held=held)


# The server.


async def pause_server(most_s: float, field: Field) -> Scope:
    await field.sighted()
    since_ns = now_ns()
    field.server.pause()
    try:
        await asyncio.sleep(most_s * field.chance.uniform(0.8, 1.0))
    finally:
        field.server.resume()
    return Scope(since_ns=since_ns)


async def restart_server(field: Field) -> Scope:
    """SIGKILL, and a new one on the same port; with or without memory, as the plan has it."""
    await field.sighted()
    since_ns = now_ns()
    field.server.kill()
    await asyncio.sleep(field.chance.uniform(0, SHORT_S))
    field.server.restart()
    return Scope(since_ns=since_ns)


async def flush_scripts(field: Field) -> Scope:
    await ask(field.server, "SCRIPT", "FLUSH")
    return ALL


async def kill_connections(field: Field) -> Scope:
    for kind in field.chance.choice([("NORMAL",), ("PUBSUB",), ("NORMAL", "PUBSUB")]):
        await ask(field.server, "CLIENT", "KILL", "TYPE", kind)
    return ALL


async def flush_all(field: Field) -> Scope:
    await ask(field.server, "FLUSHALL")
    return ALL


async def delete_keys(field: Field) -> Scope:
    """Some of the name's keys are gone, the lock's among them."""
    others = [field.keys.fence, field.keys.queue, field.keys.alive]
    side = field.chance.sample(others, field.chance.randrange(4))
    return ALL if await ask(field.server, "DEL", field.keys.lock, *side) else NOBODY


async def evict(field: Field) -> Scope:
    """The server has no memory left, and throws out what was not used lately."""

    async def evicted() -> int:
        return int((await info(field.server, "stats"))["evicted_keys"])

    before = await evicted()
    await ask(field.server, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    for _ in range(200):
        if not await ask(field.server, "EXISTS", field.keys.lock):
            break
    await ask(field.server, "CONFIG", "SET", "maxmemory", 0)
    return ALL if await evicted() > before else NOBODY


# The way between, behind the proxy.


async def reset_links(field: Field) -> Scope:
    """All, or those of one kind."""
    kinds: list[Literal["commands", "inbox"] | None] = [None, "commands", "inbox"]
    return PROXIED if field.way.kill_connections(field.chance.choice(kinds)) else NOBODY


async def half_open_inboxes(field: Field) -> Scope:
    return PROXIED if field.way.half_open_inboxes() else NOBODY


async def black_hole(field: Field) -> Scope:
    """Nothing gets through for longer than some ttls; then it is lost, or all comes at once."""
    await field.sighted(proxied=True)
    since_ns = now_ns()
    field.way.black_hole()
    try:
        await asyncio.sleep(LONG_S * field.chance.uniform(0.2, 1.0))
    finally:
        field.way.heal(deliver=field.chance.random() < 0.5)
    return Scope(proxied=True, since_ns=since_ns)


async def disturb(begin: Callable[[ChaosProxy, float], Fault], field: Field) -> Scope:
    """Until it has struck as often as it is to, or for long enough.

    *begin* is told by how much to delay: by up to longer than a request may take.
    """
    fault = begin(field.way, field.chance.uniform(0.1, 1.2))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PROXY_LIMIT_S):
            await fault.used.wait()
    if fault.hits:
        await asyncio.sleep(fault.seconds)
    field.way.heal()
    return PROXIED if fault.hits else NOBODY


# A master with its replica.


async def fail_over(field: Field) -> Scope:
    """The Sentinels swap the two, both well."""
    assert field.watched is not None
    master = await field.watched.master()
    await field.watched.fail_over()
    await field.watched.moved_from(master)
    await well(field.watched.trouble)
    return ALL


async def fail_over_without_copy(field: Field) -> Scope:
    """The replica has heard nothing for a moment when the master dies or hangs."""
    watched = field.watched
    assert watched is not None
    master, replica = await watched.master(), await watched.replica()
    await ask(replica, "REPLICAOF", HOST, 1)
    await asyncio.sleep(SHORT_S)
    strike(master, field.chance.choice(["SIGSTOP", "SIGKILL"]))
    await watched.moved_from(master)
    make_run([master])
    # The Sentinels would do this too, after ten seconds.
    await ask(master, "REPLICAOF", HOST, replica.port)
    await well(watched.trouble)
    return ALL


# A cluster.


async def move_slot(field: Field) -> Scope:
    """The name's slot goes to another primary, in steps with work between them."""
    assert field.cluster is not None
    cluster, slot = field.cluster, slot_of(field.name)
    source = await cluster.owner(slot)
    target = field.chance.choice([node for node in cluster.nodes if node is not source])
    await cluster.begin_move(slot, source, target)
    await asyncio.sleep(field.chance.uniform(0, SHORT_S))
    await cluster.move_keys(slot, source, target)
    await asyncio.sleep(field.chance.uniform(0, SHORT_S))
    await cluster.end_move(slot, source, target)
    return ALL
