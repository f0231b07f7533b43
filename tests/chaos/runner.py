"""Runs one plan: servers, workers, faults until each has struck somebody, calm, the verdict."""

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
from tests.chaos.checker import SLACK_S, WITHIN_S, Run, Verdict, judge
from tests.chaos.config import Servers
from tests.chaos.faults import Field, Kind, Struck, inject
from tests.chaos.fenced_counter import Resource
from tests.chaos.journal import Diary, now_ns
from tests.chaos.plans import Plan
from tests.chaos.worker import is_patient
from tests.chaos.worker_pool import FINISH_LIMIT_S, READY_LIMIT_S, TASKS, Crew
from tests.support.internals import NS_PER_S
from tests.support.processes import contenders as crowd
from tests.support.proxy import ChaosProxy
from tests.support.redis.keys import leftovers, ttls
from tests.support.servers import redis as topologies

WORKERS = 3
BETWEEN_S = (0.1, 0.5)
SETTLE_LIMIT_S = 20.0
# The queue's life; a tombstone's is 60 s, too long to wait for.
LIFE_S = 12.0
TOMBSTONE_S = 60.0
FENCE_S = 86_400.0
PROVE_LIMIT_S = 40.0
"""For how long after its time a plan goes on that has not proved yet what it is to prove."""


@dataclass(frozen=True)
class Count:
    kind: Kind
    injected: int
    hit_holder: int
    hit_waiter: int
    losses: int

    @property
    def is_proved(self) -> bool:
        hits = self.hit_holder if self.kind.needs_holder else self.hit_holder + self.hit_waiter
        return hits > 0 and (self.losses > 0 or not self.kind.needs_loss)


@dataclass(frozen=True)
class Outcome:
    plan: Plan
    seed: int
    seconds: float
    counts: list[Count]
    verdict: Verdict

    @property
    def problems(self) -> list[str]:
        """What is wrong; a fault that struck nobody proves nothing."""
        unproved = [count.kind.name for count in self.counts if not count.is_proved]
        return [
            *self.verdict.faults,
            *(f"not proved: {name} hit nobody whom it was to hit" for name in unproved),
        ]


async def run_plan(
    plan: Plan,
    *,
    seed: int,
    seconds: float,
    folder: Path | None = None,
    until: Callable[[Path], bool] = lambda _: True,
) -> Outcome:
    """Run *plan* with faults for *seconds*, and longer where that has not proved all.

    It ends once each fault has struck somebody, and *until* has seen enough in the folder with the
    journals. They stay in *folder*, if there is one.
    """
    limit_s = seconds + PROVE_LIMIT_S + READY_LIMIT_S + SETTLE_LIMIT_S + FINISH_LIMIT_S + 60
    with contextlib.ExitStack() as stack:
        if folder is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aiodlock-")))
        folder.mkdir(parents=True, exist_ok=True)
        make_crew = functools.partial(
            Crew, name=crowd.NAME, seed=seed, workers=WORKERS, folder=folder
        )
        async with asyncio.timeout(limit_s), _field(plan, seed, make_crew) as field:
            began_ns = now_ns()
            wall_ns = time.time_ns() - began_ns
            struck = await _storm(plan, field, seconds, functools.partial(until, folder))
            await field.crew.ready()
            calm_ns = now_ns()
            field.crew.tell("calm")
            await _settle(field.crew, calm_ns)
            settled_ns = now_ns()
            stuck = await field.crew.finish()
            left = await _leftovers(field)
            diaries, resource = field.crew.diaries, Resource(folder / "resource").catch_up()
    run = Run(struck, diaries, resource, began_ns, calm_ns, settled_ns, stuck, left, wall_ns)
    counts = [_count(kind, diaries, struck) for kind in plan.kinds]
    return Outcome(plan, seed, (now_ns() - began_ns) / NS_PER_S, counts, judge(run))


async def _storm(
    plan: Plan, field: Field, seconds: float, until: Callable[[], bool]
) -> list[Struck]:
    """Each kind in turn, in an order of chance; then those that have struck nobody yet."""
    struck: list[Struck] = []
    began = time.monotonic()
    turn: list[Kind] = []
    while (elapsed_s := time.monotonic() - began) < seconds + PROVE_LIMIT_S:
        if elapsed_s >= seconds:
            counts = [_count(kind, field.crew.diaries, struck) for kind in plan.kinds]
            unproved = [count.kind for count in counts if not count.is_proved]
            if not unproved and until():
                break
            turn = [kind for kind in turn if kind in unproved] or unproved
        if not turn:
            turn = field.chance.sample(plan.kinds, len(plan.kinds))
        if turn:
            struck.append(await inject(turn.pop(), field))
        await asyncio.sleep(field.chance.uniform(*BETWEEN_S))
    return struck


def _count(kind: Kind, diaries: list[Diary], struck: list[Struck]) -> Count:
    ours = [one for one in struck if one.kind is kind]
    stays = [stay for diary in diaries for stay in diary.stays]
    waits = [wait for diary in diaries for wait in diary.waits]
    return Count(
        kind,
        injected=len(ours),
        hit_holder=sum(one.scope.held or any(map(one.hit, stays)) for one in ours),
        hit_waiter=sum(any(map(one.hit, waits)) for one in ours),
        losses=sum(stay.was_lost and any(one.hit(stay) for one in ours) for stay in stays),
    )


async def _settle(crew: Crew, calm_ns: int) -> None:
    give_up_at = time.monotonic() + SETTLE_LIMIT_S
    at_least_until = time.monotonic() + WITHIN_S / 4
    while time.monotonic() < give_up_at:
        served = {
            (stay.worker, stay.task)
            for diary in crew.diaries
            for stay in diary.stays
            if stay.enter_ns > calm_ns and is_patient(stay.task)
        }
        wanted = sum(is_patient(task) for task in range(TASKS)) * len(crew.living)
        if len(served) >= wanted and time.monotonic() > at_least_until:
            return
        await asyncio.sleep(0.1)


async def _leftovers(field: Field) -> list[str]:
    """What is still there when the last TTL is over, or will be for longer than it may."""
    give_up_at = time.monotonic() + LIFE_S + SLACK_S
    primaries = [await field.watched.master()] if field.watched is not None else field.servers
    while True:
        found: list[str] = []
        for server in primaries:
            async with topologies.admin(server) as redis:
                found += await leftovers(redis, ignoring_tombstones=True)
                for key, ttl_ms in (await ttls(redis)).items():
                    most_s = FENCE_S if key.endswith(":fence") else TOMBSTONE_S
                    if not 0 < ttl_ms <= most_s * 1000 and ttl_ms != -2:
                        found.append(f"{key} for {ttl_ms} ms")
        if not found or time.monotonic() > give_up_at:
            return found
        await asyncio.sleep(0.1)


@asynccontextmanager
async def _field(
    plan: Plan, seed: int, make_crew: Callable[[Servers], Crew]
) -> AsyncIterator[Field]:
    """The servers of a plan, and workers that are at it."""
    async with contextlib.AsyncExitStack() as stack:
        proxy = watched = cluster = None
        if plan.where == "server":
            servers = [await stack.enter_async_context(lock_server(*plan.server_args))]
            proxy = await stack.enter_async_context(ChaosProxy(servers[0].port))
            where = Servers(urls=(servers[0].url, proxy.url))
        elif plan.where == "sentinel":
            watched = await stack.enter_async_context(topologies.watched())
            servers = watched.servers
            where = Servers(sentinels=tuple(sentinel.port for sentinel in watched.sentinels))
        else:
            cluster = await stack.enter_async_context(topologies.cluster())
            servers = cluster.nodes
            where = Servers(cluster=tuple(node.port for node in cluster.nodes))
        async with make_crew(where) as crew:
            yield Field(crowd.NAME, crew, random.Random(seed), servers, proxy, watched, cluster)
