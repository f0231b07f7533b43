"""etcd's own leases, which we call lives: when one ends, etcd deletes the key that hangs on it.

How to think about it: a life serves one key at a time. Making one is a write, so it is laid by
afterwards for the next key; then a lock costs two writes, not four.

A leader that resumes after a freeze revokes the leases that have expired in its outdated view, even
if its successor has renewed them. etcd's fix for this (etcd#15247) is incomplete as of 3.5.30. So a
renewal only counts within the Raft term in which the lease was granted. After an election, keys
move to new leases, which the former leader has never seen.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from dataclasses import dataclass
from typing import Final

from ..._core import clock
from ..._core.backend import NoAnswer
from ..._core.errors import LockError
from .connection import NOT_FOUND, Gateway

_SPARE_MAX: Final = 1000  # More are forgotten, and end by themselves.
_CLOSING_S: Final = 0.5
_CLOSING_AT_ONCE: Final = 8


@dataclass(slots=True, eq=False)
class Life:
    """It lasts `seconds` from each renewal; so until `ends_at` on our clock, at least."""

    id: str
    seconds: int
    ends_at: float
    epoch: int


class Lives:
    def __init__(self, etcd: Gateway) -> None:
        self._etcd = etcd
        self._spare: deque[Life] = deque(maxlen=_SPARE_MAX)

    async def take(self, ttl: float, until: float) -> Life:
        """One without a key that lasts *until* then, which is at most *ttl* from now."""
        seconds = whole(ttl)
        life = next((life for life in reversed(self._spare) if life.seconds == seconds), None)
        if life is not None:
            self._spare.remove(life)
            if (
                life.ends_at > clock.now()
                and self.is_current(life)
                and await self.prolong(life, until)
            ):
                return life
        return await self.grant(ttl)

    async def grant(self, ttl: float) -> Life:
        """Create a new etcd lease that lasts at least *ttl* seconds."""
        if not self._etcd.epoch:  # Learn the term first. Any user may look up an unused lease ID.
            await self.left("1")
        # Read the epoch before the request, because the response may come from a later term.
        seconds, sent_at, epoch = whole(ttl), clock.now(), self._etcd.epoch
        made = await self._etcd.ask("lease/grant", {"TTL": seconds})
        return Life(made["ID"], seconds, sent_at + seconds, epoch)

    def is_current(self, life: Life) -> bool:
        """Return whether no election has been observed since *life* was requested."""
        return life.epoch == self._etcd.epoch

    async def prolong(self, life: Life, until: float) -> bool:
        """Renew it, unless it lasts *until* then anyway. False: it has ended."""
        if life.ends_at < until:
            sent_at = clock.now()
            said = await self._etcd.ask("lease/keepalive", {"ID": life.id})
            if int(said.get("TTL", 0)) <= 0:
                return False
            life.ends_at = sent_at + life.seconds
        return True

    def lay_by(self, life: Life | None) -> None:
        """No key hangs on it, and no request that is still on its way can hang one there."""
        if life is not None:
            self._spare.append(life)

    async def end(self, life_id: str) -> None:
        """With its key; a request that names it fails from now on."""
        await self._etcd.ask("lease/revoke", {"ID": life_id}, bearing=NOT_FOUND)

    async def left(self, life_id: str) -> float | None:
        """Seconds, rounded up, of anybody's life; None for a key that has none."""
        if life_id == "0":
            return None
        said = await self._etcd.ask("lease/timetolive", {"ID": life_id}, bearing=NOT_FOUND)
        return float(max(0, min(int(said.get("TTL", 0)) + 1, int(said.get("grantedTTL", 0)))))

    async def aclose(self) -> None:
        """End those that were laid by, as far as that is soon done: they hold nothing."""

        async def end_some() -> None:
            with contextlib.suppress(NoAnswer, LockError, TimeoutError):
                async with asyncio.timeout(_CLOSING_S):
                    while self._spare:
                        await self.end(self._spare.pop().id)

        await asyncio.gather(*(end_some() for _ in range(_CLOSING_AT_ONCE)))


def whole(ttl: float) -> int:
    """The seconds of a life for *ttl*: etcd has whole ones, and by default no fewer than 2."""
    return max(2, math.ceil(ttl))
