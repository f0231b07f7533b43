"""In place of messages, behind a pooler: of our waiters for a name, the first one asks often.

By itself a waiter soon asks only once a second, so a busy lock would stand idle most of the time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from ..._core.backend import Waiter

# The pause grows for as long as the holder stays the same.
_FIRST_S: Final = 0.01
_FACTOR: Final = 1.3
_LONGEST_S: Final = 1.0


@dataclass
class _Line:
    timer: asyncio.TimerHandle
    fencing_token: int
    tokens: dict[str, None] = field(default_factory=dict)  # In the order in which they came.


class Lookout:
    """Bound: a timer for each name that one of *ours* waits for."""

    def __init__(self, ours: Mapping[str, Waiter]) -> None:
        self._ours = ours
        self._lines: dict[str, _Line] = {}

    def refused(self, name: str, token: str, last_fencing_token: int) -> None:
        line = self._lines.get(name)
        if line is None:
            line = self._lines[name] = _Line(self._after(_FIRST_S, name), last_fencing_token)
        elif line.fencing_token != last_fencing_token:
            line.timer.cancel()
            line.timer, line.fencing_token = self._after(_FIRST_S, name), last_fencing_token
            self._forget_gone(line)
        line.tokens[token] = None

    def close(self) -> None:
        for line in self._lines.values():
            line.timer.cancel()

    def _after(self, pause_s: float, name: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(pause_s, self._poke, pause_s, name)

    def _poke(self, pause_s: float, name: str) -> None:
        line = self._lines[name]
        self._forget_gone(line)
        if line.tokens:
            self._ours[next(iter(line.tokens))].poke()
            line.timer = self._after(min(_LONGEST_S, pause_s * _FACTOR), name)
        else:
            del self._lines[name]

    def _forget_gone(self, line: _Line) -> None:
        line.tokens = {token: None for token in line.tokens if token in self._ours}
