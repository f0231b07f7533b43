"""A counter in a file that many processes work on, guarded by fencing tokens in two ways.

The file is a list of operations. Each is one line appended at once, so all processes agree on
their order, and one that is killed or stopped at any instant leaves no half of one; whether an
operation took effect follows from those before it.
"""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class CounterState:
    """What the operations so far amount to.

    Attributes:
        claimed_token: The largest fencing token that claimed first.
        value: The counter under claim-first.
        commits: How many of its writes took effect.
        loose_token: The largest fencing token that wrote, where only writes are checked.
        loose_value: The counter there.
        loose_commits: How many of its writes took effect.
    """

    claimed_token: int = 0
    value: int = 0
    commits: int = 0
    loose_token: int = 0
    loose_value: int = 0
    loose_commits: int = 0
    outcomes: Counter[str] = field(default_factory=Counter)

    def apply(self, line: bytes) -> bool:
        """Do one operation, if its token allows it; whether it did."""
        operation, *fields = line.split()
        numbers = list(map(int, fields))
        applied = getattr(self, f"_{operation.decode()}")(
            *numbers[:-1]
        )  # The last one tells copies apart.
        self.outcomes[f"{operation.decode()} {'done' if applied else 'refused'}"] += 1
        return bool(applied)

    @property
    def lost_updates(self) -> int:
        return self.commits - self.value

    @property
    def loose_lost_updates(self) -> int:
        return self.loose_commits - self.loose_value

    def _claim(self, token: int) -> bool:
        if token <= self.claimed_token:
            return False
        self.claimed_token = token
        return True

    def _read(self, token: int) -> bool:
        return token == self.claimed_token

    def _write(self, token: int, value: int) -> bool:
        if token != self.claimed_token:
            return False
        self.value = value
        self.commits += 1
        return True

    def _loose(self, token: int, value: int) -> bool:
        if token < self.loose_token:
            return False
        self.loose_token, self.loose_value = token, value
        self.loose_commits += 1
        return True


class StaleTokenError(Exception):
    """The resource has seen a larger fencing token."""


class FencedCounter:
    """One process' view of it: `claim`, `read`, `write`, each with the section's token."""

    def __init__(self, path: Path) -> None:
        self.state = CounterState()
        self._file = os.open(path, os.O_APPEND | os.O_CREAT | os.O_RDWR, 0o600)
        self._offset = 0
        self._pending = b""
        self._operations = 0

    def claim(self, token: int) -> None:
        self._execute("claim", token)

    def read(self, token: int) -> tuple[int, int]:
        """Both counters; the second needs no token."""
        self._execute("read", token)
        return self.state.value, self.state.loose_value

    def write(self, token: int, value: int, loose_value: int) -> None:
        """Set both counters, each by its own rule; raises if claim-first refuses."""
        self._append("loose", token, loose_value)
        self._execute("write", token, value)

    def catch_up(self) -> CounterState:
        """Read what all processes did meanwhile."""
        self._replay(None)
        return self.state

    def _execute(self, operation: str, token: int, *numbers: int) -> None:
        if not self._replay(self._append(operation, token, *numbers)):
            raise StaleTokenError(
                f"{operation} with {token}: {self.state.claimed_token} has claimed"
            )

    def _append(self, operation: str, *numbers: int) -> bytes:
        self._operations += 1
        unique_id = f"{os.getpid()}{self._operations:012}"
        line = " ".join([operation, *map(str, numbers), unique_id]).encode()
        os.write(self._file, line + b"\n")
        return line

    def _replay(self, own_line: bytes | None) -> bool:
        """Apply every operation up to the end; whether *own_line*, which is among them, was done."""
        was_applied = False
        while chunk := os.pread(self._file, 1 << 20, self._offset):
            self._offset += len(chunk)
            *lines, self._pending = (self._pending + chunk).split(b"\n")
            for line in lines:
                was_applied = (
                    self.state.apply(line)
                    if line == own_line
                    else self._apply_other(line, was_applied)
                )
        return was_applied

    def _apply_other(self, line: bytes, was_applied: bool) -> bool:
        self.state.apply(line)
        return was_applied
