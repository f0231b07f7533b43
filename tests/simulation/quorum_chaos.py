"""Faults by lot that a quorum of servers bears."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tests.simulation.faults import FAULTS, FaultInjector
from tests.simulation.scheduler import MAX_CLOCK_DRIFT


class QuorumFaultInjector(FaultInjector):
    """The same for a quorum, within what it bears.

    At most a minority is down at a time; who lost its keys is away until each lease that it knew is
    over, and its clock has passed what every other clock showed by then.
    """

    all_up_at = 0.0  # When everybody is back.

    def crash(self) -> bool:
        return self._can_lose_node() and super().crash()

    def crash_empty(self) -> bool:
        return self._can_lose_node() and super().crash_empty()

    def partition(self) -> bool:
        process, node = self._choose_process(), self._choose_node()
        if process is None:
            return False
        duration_s = 0.2 + self._rng.choice((0.3, 3.0)) * self._rng.random()
        self._record_fault("partition", duration_s + 2.0, process.host)
        node.network.partition(
            process.host, duration_s, outcome=self._rng.choice(("refused", "swallowed"))
        )
        for connection in node.network.live_connections():
            if connection.host is process.host:
                connection.black_hole(up=True, down=True)
        return True

    def _can_lose_node(self) -> bool:
        down = sum(not node.server.is_up for node in self._nodes)
        return 2 * (down + 1) < len(self._nodes)

    def _choose_downtime_s(self, *, loses_data: bool) -> float:
        duration_s = super()._choose_downtime_s(loses_data=loses_data)
        if loses_data and not self._config.restarts_early:
            ttl_s = self._config.options.max_ttl_s
            drift_s = 2 * MAX_CLOCK_DRIFT * (self._scheduler.now + ttl_s)
            duration_s = ttl_s * (1 + MAX_CLOCK_DRIFT) + self._config.clock_skew_s + drift_s + 0.01
        self.all_up_at = max(self.all_up_at, self._scheduler.now + duration_s)
        return duration_s


# What loses keys that nobody knows to be lost, or sets a clock back, a quorum does not bear.
_UNTOLERATED_FAULTS: Final = {"failover", "evict", "flushall", "step", "late_news"}
QUORUM_FAULTS: Final[dict[str, Callable[[QuorumFaultInjector], bool]]] = {
    name: getattr(QuorumFaultInjector, name)
    for name in sorted({*FAULTS, "partition"} - _UNTOLERATED_FAULTS)
}
