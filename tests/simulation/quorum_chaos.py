"""Faults by lot that a quorum of servers bears."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tests.simulation.faults import FAULTS, Chaos
from tests.simulation.scheduler import RATE_SHARE


class QuorumChaos(Chaos):
    """The same for a quorum, within what it bears.

    At most a minority is down at a time; who lost its keys is away until each lease that it knew is
    over, and its clock has passed what every other clock showed by then.
    """

    up_at = 0.0  # When everybody is back.

    def crash(self) -> bool:
        return self._is_bearable() and super().crash()

    def crash_empty(self) -> bool:
        return self._is_bearable() and super().crash_empty()

    def partition(self) -> bool:
        crew, site = self._crew(), self._site()
        if crew is None:
            return False
        for_s = 0.2 + self._chance.choice((0.3, 3.0)) * self._chance.random()
        self._hit("partition", for_s + 2.0, crew.host)
        site.network.cut_off(crew.host, for_s, fate=self._chance.choice(("refused", "swallowed")))
        for wire in site.network.live():
            if wire.host is crew.host:
                wire.silence(up=True, down=True)
        return True

    def _is_bearable(self) -> bool:
        down = sum(not site.server.is_up for site in self._sites)
        return 2 * (down + 1) < len(self._sites)

    def _down_s(self, *, loses: bool) -> float:
        for_s = super()._down_s(loses=loses)
        if loses and not self._setting.is_hasty:
            ttl_s = self._setting.options.ttl_most_s
            drift_s = 2 * RATE_SHARE * (self._world.now + ttl_s)
            for_s = ttl_s * (1 + RATE_SHARE) + self._setting.clocks_apart_s + drift_s + 0.01
        self.up_at = max(self.up_at, self._world.now + for_s)
        return for_s


# What loses keys that nobody knows to be lost, or sets a clock back, a quorum does not bear.
_UNBEARABLE: Final = {"failover", "evict", "flushall", "step", "late_news"}
QUORUM_FAULTS: Final[dict[str, Callable[[QuorumChaos], bool]]] = {
    name: getattr(QuorumChaos, name) for name in sorted({*FAULTS, "partition"} - _UNBEARABLE)
}
