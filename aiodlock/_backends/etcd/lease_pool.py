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
from ..._core.backend import TransientError
from ..._core.errors import LockError
from .connection import NOT_FOUND, EtcdGateway

_MAX_IDLE_LEASES: Final = 1000  # More are forgotten, and end by themselves.
_CLOSE_TIMEOUT_S: Final = 0.5
_CLOSE_CONCURRENCY: Final = 8


@dataclass(slots=True, eq=False)
class EtcdLease:
    """It lasts `ttl_s` from each renewal; so until `expires_at` on our clock, at least."""

    id: str
    ttl_s: int
    expires_at: float
    epoch: int


class EtcdLeasePool:
    def __init__(self, gateway: EtcdGateway) -> None:
        self._gateway = gateway
        self._idle: deque[EtcdLease] = deque(maxlen=_MAX_IDLE_LEASES)

    async def acquire(self, ttl: float, valid_until: float) -> EtcdLease:
        """One without a key that lasts *valid_until* then, which is at most *ttl* from now."""
        ttl_s = round_up_ttl(ttl)
        lease = next((lease for lease in reversed(self._idle) if lease.ttl_s == ttl_s), None)
        if lease is not None:
            self._idle.remove(lease)
            if (
                lease.expires_at > clock.now()
                and self.is_current(lease)
                and await self.keep_alive(lease, valid_until)
            ):
                return lease
        return await self.grant(ttl)

    async def grant(self, ttl: float) -> EtcdLease:
        """Create a new etcd lease that lasts at least *ttl* seconds."""
        if (
            not self._gateway.epoch
        ):  # Learn the term first. Any user may look up an unused lease ID.
            await self.time_to_live("1")
        # Read the epoch before the request, because the response may come from a later term.
        ttl_s, sent_at, epoch = round_up_ttl(ttl), clock.now(), self._gateway.epoch
        response = await self._gateway.request("lease/grant", {"TTL": ttl_s})
        return EtcdLease(response["ID"], ttl_s, sent_at + ttl_s, epoch)

    def is_current(self, lease: EtcdLease) -> bool:
        """Return whether no election has been observed since *lease* was requested."""
        return lease.epoch == self._gateway.epoch

    async def keep_alive(self, lease: EtcdLease, valid_until: float) -> bool:
        """Renew it, unless it lasts *valid_until* then anyway. False: it has ended."""
        if lease.expires_at < valid_until:
            sent_at = clock.now()
            response = await self._gateway.request("lease/keepalive", {"ID": lease.id})
            if int(response.get("TTL", 0)) <= 0:
                return False
            lease.expires_at = sent_at + lease.ttl_s
        return True

    def recycle(self, lease: EtcdLease | None) -> None:
        """No key hangs on it, and no request that is still on its way can hang one there."""
        if lease is not None:
            self._idle.append(lease)

    async def revoke(self, lease_id: str) -> None:
        """With its key; a request that names it fails from now on."""
        await self._gateway.request("lease/revoke", {"ID": lease_id}, ignore_code=NOT_FOUND)

    async def time_to_live(self, lease_id: str) -> float | None:
        """Seconds, rounded up, of anybody's life; None for a key that has none."""
        if lease_id == "0":
            return None
        response = await self._gateway.request(
            "lease/timetolive", {"ID": lease_id}, ignore_code=NOT_FOUND
        )
        return float(
            max(0, min(int(response.get("TTL", 0)) + 1, int(response.get("grantedTTL", 0))))
        )

    async def aclose(self) -> None:
        """End those that were laid by, as far as that is soon done: they hold nothing."""

        async def revoke_idle() -> None:
            with contextlib.suppress(TransientError, LockError, TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    while self._idle:
                        await self.revoke(self._idle.pop().id)

        await asyncio.gather(*(revoke_idle() for _ in range(_CLOSE_CONCURRENCY)))


def round_up_ttl(ttl: float) -> int:
    """The seconds of a life for *ttl*: etcd has whole ones, and by default no fewer than 2."""
    return max(2, math.ceil(ttl))
