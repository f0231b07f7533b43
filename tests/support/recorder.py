"""An observer that writes down what it is told, for tests to read."""

from __future__ import annotations

from collections import defaultdict
from functools import partialmethod
from typing import Any

from aiodlock import Observer

ENDS_OF_A_WAIT = ("acquired", "not_acquired")
ENDS_OF_A_LEASE = ("lost", "released")


class Recorder(Observer):
    """Attributes: `events`, each with the method that was called, in order."""

    def __init__(self) -> None:
        self.events: list[tuple[str, Any]] = []

    def _note(self, what: str, event: Any) -> None:
        self.events.append((what, event))

    waiting = partialmethod(_note, "waiting")
    acquired = partialmethod(_note, "acquired")
    not_acquired = partialmethod(_note, "not_acquired")
    extended = partialmethod(_note, "extended")
    at_risk = partialmethod(_note, "at_risk")
    failed = partialmethod(_note, "failed")
    lost = partialmethod(_note, "lost")
    released = partialmethod(_note, "released")

    @property
    def told(self) -> list[str]:
        """The methods that were called, in order."""
        return [what for what, _ in self.events]

    def last(self, what: str) -> Any:
        """The last event of that method."""
        return [event for told, event in self.events if told == what][-1]

    def faults(self) -> list[str]:
        """What is wrong: each acquisition begins once, and each beginning has one end."""
        by_acquisition: dict[int, list[str]] = defaultdict(list)
        for what, event in self.events:
            by_acquisition[event.acquisition].append(what)
        return [
            f"{fault}: {told}" for told in by_acquisition.values() for fault in _faults_of(told)
        ]


def _faults_of(told: list[str]) -> list[str]:
    """What is wrong with the events of one acquisition, told in that order."""
    waits = [what for what in told if what in ENDS_OF_A_WAIT]
    leases = [what for what in told if what in ENDS_OF_A_LEASE]
    faults = []
    if told.count("waiting") != 1 or told[0] != "waiting":
        faults.append("it does not begin by waiting, once")
    if len(waits) != 1:
        faults.append(f"its wait has {len(waits)} ends")
    if len(leases) != ("acquired" in waits):
        faults.append(f"its lease has {len(leases)} ends")
    if waits and told[1] not in ENDS_OF_A_WAIT:
        faults.append("something happens before it is acquired")
    if (leases or "not_acquired" in waits) and told[-1] not in (*leases, "not_acquired"):
        faults.append("something happens after its end")
    return faults
