"""Faults by lot: of connections, of the server, of hosts."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tests.simulation.network import Network, Weather, Wire
from tests.simulation.script_checker import ScriptReferee
from tests.simulation.server import SimulatedServer
from tests.simulation.workload import PREFIX
from tests.support.redis.model import Kept

if TYPE_CHECKING:
    from tests.simulation.scenario import Simulation
    from tests.simulation.users import Crew

_SUFFIXES: Final = (":queue", ":alive", ":fence", "")
_REFUSALS: Final = (
    "OOM command not allowed when used memory > 'maxmemory'.",
    "LOADING Redis is loading the dataset in memory",
    "READONLY You can't write against a read only replica.",
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
    "MISCONF Redis is configured to save RDB snapshots, but it's unable to persist to disk.",
)


@dataclass(frozen=True, eq=False)
class Site:
    """A server in its place: with the network around it, watched by its referee."""

    name: str
    server: SimulatedServer
    network: Network
    scripts: ScriptReferee


class Chaos:
    """Breaks things until its time is over, then lets everything be well."""

    def __init__(self, simulation: Simulation) -> None:
        self.injected: Counter[str] = Counter()
        self.hits: Counter[str] = Counter()  # While somebody whom it concerns held or waited.
        self._setting = simulation.setting
        self._world = simulation.world
        self._sites = list(simulation.sites.values())
        self._referee = simulation.referee
        self._crews = simulation.crews
        self._chance = random.Random(self._world.random.random())
        self._is_over = False

    def plan(self) -> None:
        at, until_s = self._chance.random(), self._setting.options.until_s
        while self._setting.faults and at < until_s:
            self._world.at(at, self._strike, self._chance.choice(self._setting.faults))
            at += self._chance.expovariate(1 / self._setting.mean_pause_s)
        self._world.at(until_s, self._end)

    def _strike(self, fault: str) -> None:
        if getattr(self, fault)():
            self.injected[fault] += 1
            self._world.note("FAULT", fault)

    def _end(self) -> None:
        self._is_over = True
        for site in self._sites:
            site.network.weather.clear()
            site.network.join()
            site.server.resume()
            site.server.refusal = None
        for crew in self._crews:
            crew.host.resume()

    def _hit(self, fault: str, for_s: float, host: object = None) -> None:
        """Those on *host*, or all; for so long what is asked may go unanswered."""
        if any(host in (None, concerned) for concerned in self._referee.concerned()):
            self.hits[fault] += 1
        self._referee.trouble(for_s)

    def _site(self) -> Site:
        """One server, by lot if there are more."""
        return self._sites[0] if len(self._sites) == 1 else self._chance.choice(self._sites)

    # Connections.

    def _wire(self, fault: str, for_s: float, site: Site | None = None) -> Wire | None:
        wires = (site or self._site()).network.live()
        if not wires:
            return None
        wire = self._chance.choice(wires)
        self._hit(fault, for_s, wire.host)
        return wire

    def cut(self) -> bool:
        wire = self._wire("cut", 1.0)
        if wire is not None:
            wire.cut(self._chance, up_lives=self._chance.random() < 0.5)
        return wire is not None

    def silence(self) -> bool:
        wire = self._wire("silence", 10.0)
        if wire is not None:
            up, down = self._chance.choice(((True, True), (True, False), (False, True)))
            wire.silence(up=up, down=down)
        return wire is not None

    def stall(self) -> bool:
        """A connection takes long, in one direction or both; nothing is lost."""
        wire = self._wire("stall", 2.0)
        if wire is not None:
            for_s = self._chance.choice((0.2, 2.0, 10.0)) * self._chance.random()
            self._referee.trouble(for_s + 2.0)
            for pipe in self._chance.choice(((wire.up, wire.down), (wire.up,), (wire.down,))):
                pipe.stall(for_s)
        return wire is not None

    def late_news(self) -> bool:
        """One host: its requests go nowhere, while its messages are later still."""
        crew, site = self._crew(), self._site()
        if crew is None:
            return False
        for_s = 0.5 + 4 * self._chance.random()
        self._hit("late_news", for_s + 2.0, crew.host)
        site.network.cut_off(crew.host, for_s, fate="refused")
        for wire in site.network.live():
            if wire.host is crew.host and site.server.hears(wire.number):
                wire.down.stall(for_s + 0.5 * self._chance.random())
            elif wire.host is crew.host:
                wire.silence(up=True, down=True)
        return True

    def slow(self) -> bool:
        weather = self._site().network.weather
        weather.most_s = self._chance.choice((0.02, 0.3))
        return self._bad_weather("slow", weather)

    def uneven(self) -> bool:
        weather = self._site().network.weather
        weather.slow_share = 0.2
        return self._bad_weather("uneven", weather)

    def refuse(self) -> bool:
        """New connections are refused for a while, or never answered."""
        weather = self._site().network.weather
        weather.refuses_share, weather.swallows_share = self._chance.choice(((0.8, 0), (0, 0.8)))
        return self._bad_weather("refuse", weather)

    def _bad_weather(self, fault: str, weather: Weather) -> bool:
        for_s = 0.2 + 3 * self._chance.random()
        self._hit(fault, for_s + 2.0)
        self._world.after(for_s, weather.clear)
        return True

    # The server.

    def pause_server(self) -> bool:
        for_s = self._chance.choice((0.1, 1.0, 4.0)) * self._chance.random()
        self._hit("pause_server", for_s + 2.0)
        self._site().server.pause(for_s)
        return True

    def refusals(self) -> bool:
        """For a while it answers each script with an error that a server in trouble has."""
        for_s = 0.05 + self._chance.choice((0.2, 2.0)) * self._chance.random()
        self._hit("refusals", for_s + 2.0)
        site = self._site()
        site.server.refusal = self._chance.choice(_REFUSALS)
        self._world.after(for_s, setattr, site.server, "refusal", None)
        return True

    def crash(self) -> bool:
        site = self._site()
        return self._crash("crash", site, site.server.model.dump, loses=False)

    def crash_empty(self) -> bool:
        return self._crash("crash_empty", self._site(), dict, loses=True)

    def failover(self) -> bool:
        """What takes its place has the keys of a moment ago, without the last writes."""
        site = self._site()
        older = site.server.model.dump()
        self._world.after(
            0.5 * self._chance.random(),
            lambda: self._crash("failover", site, lambda: older, loses=True),
        )
        return site.server.is_up

    def _crash(
        self, fault: str, site: Site, kept: Callable[[], Mapping[bytes, Kept]], *, loses: bool
    ) -> bool:
        if not site.server.is_up or self._is_over:
            return False
        for_s = self._down_s(loses=loses)
        self._hit(fault, for_s + 5.0)
        site.server.crash(tells=self._chance.random() < 0.7)
        site.server.resume()
        self._world.after(for_s, self._start, site, kept(), loses)
        return True

    def _down_s(self, *, loses: bool) -> float:
        return 0.05 + self._chance.choice((0.1, 3.0)) * self._chance.random()

    def _start(self, site: Site, kept: Mapping[bytes, Kept], loses: bool) -> None:
        if loses:
            site.scripts.keys_went(None)
        site.server.start(kept)
        site.scripts.restored()

    def script_flush(self) -> bool:
        """Again and again for a while: which scripts are known changes within a request."""
        self._hit("script_flush", 0.0)
        site = self._site()
        for n in range(20):
            self._world.after(n * 0.1 * self._chance.random(), site.server.forget_scripts)
        return True

    def client_kill(self) -> bool:
        site = self._site()
        wire = self._wire("client_kill", 1.0, site)
        if wire is not None:
            site.server.disconnect(wire.number)
        return wire is not None

    def evict(self) -> bool:
        """A side key goes; rarely the lock itself, which breaks it."""
        suffix = self._chance.choices(_SUFFIXES, (4, 4, 4, 1))[0]
        key = f"{PREFIX}{{{self._chance.choice(self._setting.options.names)}}}{suffix}"
        site = self._site()
        if not site.server.model.delete(key.encode()):
            return False
        self._hit("evict", 7.0)
        site.scripts.keys_went(key)
        return True

    def flushall(self) -> bool:
        self._hit("flushall", 7.0)
        site = self._site()
        site.server.model.flushall()
        site.scripts.keys_went(None)
        return True

    def step(self) -> bool:
        by_s = self._chance.choice((-20.0, -1.0, 1.0, 20.0)) * self._chance.random()
        self._hit("step", self._setting.options.ttl_s + 20.0)
        site = self._site()
        site.scripts.clock_steps(by_s)
        site.server.stepped_us += int(by_s * 1e6)
        return True

    # Hosts.

    def _crew(self) -> Crew | None:
        alive = [crew for crew in self._crews if not crew.is_over]
        return self._chance.choice(alive) if alive else None

    def stop_host(self) -> bool:
        """For less than a ttl, or for more."""
        return self._stop("stop_host", suspend=False)

    def suspend_host(self) -> bool:
        return self._stop("suspend_host", suspend=True)

    def _stop(self, fault: str, *, suspend: bool) -> bool:
        crew = self._crew()
        if crew is None or crew.host.stopped_until > self._world.now:
            return False
        for_s = (
            self._chance.choice((0.1, 0.5, 1.5))
            * self._setting.options.ttl_s
            * self._chance.random()
        )
        self._hit(fault, for_s + 1.0, crew.host)
        crew.host.stop(for_s, suspend=suspend)
        return True

    def kill_host(self) -> bool:
        crew = self._crew()
        if crew is None:
            return False
        self._hit("kill_host", 1.0, crew.host)
        crew.die()
        crew.host.kill()
        for site in self._sites:
            for wire in site.network.live():
                if wire.host is crew.host:
                    wire.down.die()
                    # The kernel closes its sockets, unless the whole machine went.
                    if self._chance.random() < 0.5:
                        wire.up.send(None)
                    else:
                        wire.up.die()
        return True


FAULTS: Final[dict[str, Callable[[Chaos], bool]]] = {
    name: fault for name, fault in vars(Chaos).items() if name[0] != "_" and name != "plan"
}
