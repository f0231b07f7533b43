"""Poll for released locks when a connection pooler makes notifications unavailable.

Without notifications, a waiter soon backs off to one poll per second. After each release, a
contended lock could then sit unused for up to a second. To avoid that, the client makes its oldest
waiter for each lock poll more often.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from ..._core.backend import Waiter

# Polling backs off exponentially, and returns to the minimum interval when the holder changes.
_MIN_POLL_INTERVAL_S: Final = 0.01
_BACKOFF_FACTOR: Final = 1.3
_MAX_POLL_INTERVAL_S: Final = 1.0


@dataclass
class _LocalWaiters:
    timer: asyncio.TimerHandle
    fencing_token: int
    # The waiters' owner tokens, in arrival order.
    tokens: dict[str, None] = field(default_factory=dict)


class HeadWaiterPoller:
    """Periodically wakes this client's first waiter for each lock, using one timer per lock."""

    def __init__(self, waiters: Mapping[str, Waiter]) -> None:
        self._waiters = waiters
        self._local_waiters: dict[str, _LocalWaiters] = {}

    def on_refused(self, name: str, token: str, last_fencing_token: int) -> None:
        local_waiters = self._local_waiters.get(name)
        if local_waiters is None:
            local_waiters = self._local_waiters[name] = _LocalWaiters(
                self._schedule_poll(_MIN_POLL_INTERVAL_S, name), last_fencing_token
            )
        elif local_waiters.fencing_token != last_fencing_token:
            local_waiters.timer.cancel()
            local_waiters.timer = self._schedule_poll(_MIN_POLL_INTERVAL_S, name)
            local_waiters.fencing_token = last_fencing_token
            self._prune_waiters(local_waiters)
        local_waiters.tokens[token] = None

    def close(self) -> None:
        for local_waiters in self._local_waiters.values():
            local_waiters.timer.cancel()

    def _schedule_poll(self, delay_s: float, name: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(
            delay_s, self._wake_first_waiter, delay_s, name
        )

    def _wake_first_waiter(self, delay_s: float, name: str) -> None:
        local_waiters = self._local_waiters[name]
        self._prune_waiters(local_waiters)
        if local_waiters.tokens:
            self._waiters[next(iter(local_waiters.tokens))].wake()
            local_waiters.timer = self._schedule_poll(
                min(_MAX_POLL_INTERVAL_S, delay_s * _BACKOFF_FACTOR), name
            )
        else:
            del self._local_waiters[name]

    def _prune_waiters(self, local_waiters: _LocalWaiters) -> None:
        local_waiters.tokens = {
            token: None for token in local_waiters.tokens if token in self._waiters
        }
