"""Readers, writers and permits of whole clients: who was inside when.

Held against the history is the rule of entry. The server keeps what it knows here, and its clock
does not step, so that nothing excuses two holders who exclude each other.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from aiodlock import Lease, LockError
from tests.simulation.config import Setting
from tests.simulation.faults import FAULTS
from tests.simulation.lease_checker import Referee
from tests.simulation.scenario import Simulation
from tests.simulation.scheduler import Host
from tests.simulation.users import Crew
from tests.support.internals import hold_of

# What loses keys, or moves the server's clock, breaks any lock.
EXCUSES: Final = ("crash_empty", "failover", "evict", "flushall", "step")
SHARED_FAULTS: Final = sorted(set(FAULTS) - set(EXCUSES))
_GRAIN_S: Final = 1e-6


@dataclass(eq=False)
class Stay:
    """Somebody inside, as long as he may believe in it; in true time.

    Attributes:
        limit: How many holders he bears, himself included.
    """

    host: Host
    lease: Lease
    limit: float
    fencing_token: int
    since: float
    until: float = math.inf

    def end(self) -> None:
        deadline = self.host.true(hold_of(self.lease).deadline)
        self.until = min(self.until, self.host.world.now, deadline)


class Onlooker(Referee):
    """Nobody tells this one who waits and who holds."""

    def concerned(self) -> list[Host]:
        return [host for host in self._world.hosts if not host.is_dead]


class SharedCrew(Crew):
    """Its tasks read and write, or take permits."""

    def __init__(self, *args: Any, permits: int | None, tasks: int) -> None:
        super().__init__(*args, tasks=tasks, closes_at=None)
        self.stays: list[Stay] = []
        self._permits = permits

    def die(self) -> None:
        super().die()
        for stay in self.stays:
            stay.end()

    async def _act(self, chance: random.Random) -> None:
        acting = asyncio.current_task()
        assert acting is not None
        cut_s = chance.random() * 0.5 if chance.random() < 0.2 else 1e9
        timer = self.host.loop.call_later(cut_s, acting.cancel)
        outcome = "got"
        try:
            await self._hold(chance)
        except LockError as error:
            outcome = type(error).__name__
        except asyncio.CancelledError:
            outcome = "cancelled"
            raise
        finally:
            timer.cancel()
            self.note(f"outcome {outcome}")

    async def _hold(self, chance: random.Random) -> None:
        is_writer = chance.random() < 0.4
        wait_timeout = chance.choice((0.0, 0.5, 5.0, 60.0))
        limit: float = self._permits or (1 if is_writer else math.inf)
        lock: Any = (self.client.writer if is_writer else self.client.reader)("a")
        if self._permits:
            lock = self.client.semaphore("a", permits=self._permits)
        async with lock.acquire(wait_timeout=wait_timeout) as lease:
            self._enter(lease, limit)
            try:
                await asyncio.sleep(chance.choice((0.01, 0.3, 1.0)) * chance.random())
                if limit == 1 and chance.random() < 0.5:
                    self._leave(lease)
                    self._enter(lease, math.inf)
                    await lease.downgrade()
                    self.note("downgraded")
                    await asyncio.sleep(0.3 * chance.random())
            finally:
                self._leave(lease)

    def _enter(self, lease: Lease, limit: float) -> None:
        now = self.host.world.now
        self.stays.append(Stay(self.host, lease, limit, lease.fencing_token, now))

    def _leave(self, lease: Lease) -> None:
        for stay in self.stays:
            if stay.lease is lease and stay.until == math.inf:
                stay.end()


class SharedSimulation(Simulation):
    referee_of = Onlooker
    crews: list[SharedCrew]  # type: ignore[assignment]

    def __init__(self, seed: int, setting: Setting, chance: random.Random) -> None:
        self._are_readers = chance.random() < 0.6
        super().__init__(seed, setting, chance)
        for site in self.sites.values():
            site.server.on_script = lambda *_: None  # Its referee knows locks of one holder only.

    @staticmethod
    def setting_of(
        chance: random.Random, *, rate_share: float, faults: Sequence[str] | None
    ) -> Setting:
        if faults is None:
            faults = chance.sample(SHARED_FAULTS, chance.randint(0, 6))
        setting = Setting.of(chance, rate_share=rate_share, faults=faults)
        return replace(setting, options=replace(setting.options, names=("a",)))

    def _crew(self, n: int, chance: random.Random) -> SharedCrew:
        host, options = self.add_host(f"h{n}", chance), self.setting.options
        permits = None if self._are_readers else chance.choice((2, 2, 3))
        crew_chance = random.Random(chance.random())
        tasks = self.setting.tasks[n]
        return SharedCrew(host, self.referee, options, crew_chance, permits=permits, tasks=tasks)

    def _check_at_end(self) -> None:
        """At nobody's entry more were inside than any of them bears."""
        stays = [stay for crew in self.crews for stay in crew.stays]
        inside: list[Stay] = []
        for stay in sorted(stays, key=lambda stay: stay.since):
            inside = [other for other in inside if other.until > stay.since + _GRAIN_S]
            if stay.until > stay.since + _GRAIN_S:
                inside.append(stay)
                self.history.counts[f"{len(inside)} inside"] += 1
                if len(inside) > (limit := min(other.limit for other in inside)):
                    self.world.breach("entry", f"{len(inside)} inside, one bears {limit:g}")
        grants = Counter((stay.fencing_token, stay.lease.owner_token) for stay in stays)
        if len({fencing_token for fencing_token, _ in grants}) != len(grants):
            self.world.breach("fencing", "two grants have one number")
