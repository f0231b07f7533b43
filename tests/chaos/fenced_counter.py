"""A file-based counter that processes share, protected by fencing tokens in two ways.

The "claim-first" counter requires a holder to claim its token before reading. The "loose" counter
checks the token only on writes.

The file is a log with one atomically appended line per operation. All processes therefore see the
same order, and a killed or stopped process never leaves a partial operation. Replaying the log
determines whether an operation took effect.
"""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path


@dataclass
class CounterState:
    """The result of replaying the log so far.

    Attributes:
        claimed_token: The highest fencing token that has been claimed.
        value: The value of the claim-first counter.
        commits: The number of accepted writes to the claim-first counter.
        loose_token: The highest fencing token that has written to the loose counter.
        loose_value: The value of the loose counter.
        loose_commits: The number of accepted writes to the loose counter.
    """

    claimed_token: int = 0
    value: int = 0
    commits: int = 0
    loose_token: int = 0
    loose_value: int = 0
    loose_commits: int = 0
    outcomes: Counter[str] = field(default_factory=Counter)

    def apply(self, line: bytes) -> bool:
        """Apply one operation if its token is accepted, and return whether it was."""
        operation, *fields = line.split()
        numbers = list(map(int, fields))
        # The last number only makes the line unique.
        applied = getattr(self, f"_{operation.decode()}")(*numbers[:-1])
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


def read_counter(path: Path) -> CounterState:
    state = CounterState()
    for line in path.read_bytes().splitlines():
        state.apply(line)
    return state


class StaleTokenError(Exception):
    """A higher fencing token has already been claimed."""


class FencedCounter:
    """One process's handle on the counter. Call `claim`, `read` and `write` in that order."""

    def __init__(self, path: Path) -> None:
        self.state = CounterState()
        self._file = os.open(path, os.O_APPEND | os.O_CREAT | os.O_RDWR, 0o600)
        self._offset = 0
        self._pending = b""
        self._operations = 0

    def claim(self, token: int) -> None:
        self._execute("claim", token)

    def read(self, token: int) -> tuple[int, int]:
        """Return the values of the claim-first counter and the loose counter."""
        self._execute("read", token)
        return self.state.value, self.state.loose_value

    def write(self, token: int, value: int, loose_value: int) -> None:
        """Write both counters. Raise `StaleTokenError` if the claim-first write is rejected."""
        self._append("loose", token, loose_value)
        self._execute("write", token, value)

    def _execute(self, operation: str, token: int, *numbers: int) -> None:
        if not self._replay(self._append(operation, token, *numbers)):
            raise StaleTokenError(
                f"{operation} rejected: token {token}, claimed token {self.state.claimed_token}"
            )

    def _append(self, operation: str, *numbers: int) -> bytes:
        self._operations += 1
        unique_id = f"{os.getpid()}{self._operations:012}"
        line = " ".join([operation, *map(str, numbers), unique_id]).encode()
        os.write(self._file, line + b"\n")
        return line

    def _replay(self, own_line: bytes) -> bool:
        """Replay the log to its end and return whether `own_line` took effect."""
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
