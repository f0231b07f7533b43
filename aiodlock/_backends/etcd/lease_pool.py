"""A pool of etcd leases. When an etcd lease expires, etcd deletes the key attached to it.

Each etcd lease serves one key at a time. Granting and revoking a lease are writes, so leases are
reused. Acquiring and releasing a lock then costs two writes instead of four.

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

_MAX_IDLE_LEASES: Final = 1000  # Any others are dropped and left to expire.
_CLOSE_TIMEOUT_S: Final = 0.5
_CLOSE_CONCURRENCY: Final = 8


@dataclass(slots=True, eq=False)
class EtcdLease:
    """An etcd lease.

    Attributes:
        id: The lease ID that etcd assigned.
        ttl_s: How long the lease lasts after each renewal, in seconds.
        expires_at: The earliest time at which the lease can expire, on the local clock.
        epoch: The value of `EtcdGateway.epoch` when the lease was requested.
    """

    id: str
    ttl_s: int
    expires_at: float
    epoch: int


class EtcdLeasePool:
    def __init__(self, gateway: EtcdGateway) -> None:
        self._gateway = gateway
        self._idle: deque[EtcdLease] = deque(maxlen=_MAX_IDLE_LEASES)

    async def acquire(self, ttl: float, valid_until: float) -> EtcdLease:
        """Return an unused lease for `ttl` that lasts at least until `valid_until`.

        `valid_until` must be at most `ttl` seconds from now, after rounding `ttl` up.
        """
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
        """Create a new etcd lease that lasts at least `ttl` seconds."""
        if not self._gateway.epoch:
            # Learn the Raft term first. Any user may look up an unused lease ID.
            await self.time_to_live("1")
        # Read the epoch before the request, because the response may come from a later term.
        ttl_s, sent_at, epoch = round_up_ttl(ttl), clock.now(), self._gateway.epoch
        response = await self._gateway.request("lease/grant", {"TTL": ttl_s})
        return EtcdLease(response["ID"], ttl_s, sent_at + ttl_s, epoch)

    def is_current(self, lease: EtcdLease) -> bool:
        """Return whether no election has been observed since `lease` was requested."""
        return lease.epoch == self._gateway.epoch

    async def keep_alive(self, lease: EtcdLease, valid_until: float) -> bool:
        """Renew `lease` unless it already lasts until `valid_until`. Return False if it expired."""
        if lease.expires_at < valid_until:
            sent_at = clock.now()
            response = await self._gateway.request("lease/keepalive", {"ID": lease.id})
            if int(response.get("TTL", 0)) <= 0:
                return False
            lease.expires_at = sent_at + lease.ttl_s
        return True

    def recycle(self, lease: EtcdLease | None) -> None:
        """Return `lease` to the pool.

        The lease must have no key, and no request in flight may be able to attach one.
        """
        if lease is not None:
            self._idle.append(lease)

    async def revoke(self, lease_id: str) -> None:
        """Revoke a lease and delete its key. Later requests that name the lease fail."""
        await self._gateway.request("lease/revoke", {"ID": lease_id}, ignore_code=NOT_FOUND)

    async def time_to_live(self, lease_id: str) -> float | None:
        """Return a lease's remaining seconds, rounded up, or None for the ID "0" (no lease)."""
        if lease_id == "0":
            return None
        response = await self._gateway.request(
            "lease/timetolive", {"ID": lease_id}, ignore_code=NOT_FOUND
        )
        return float(
            max(0, min(int(response.get("TTL", 0)) + 1, int(response.get("grantedTTL", 0))))
        )

    async def aclose(self) -> None:
        """Revoke idle leases for up to `_CLOSE_TIMEOUT_S`. The rest have no keys and expire."""

        async def revoke_idle() -> None:
            with contextlib.suppress(TransientError, LockError, TimeoutError):
                async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                    while self._idle:
                        await self.revoke(self._idle.pop().id)

        await asyncio.gather(*(revoke_idle() for _ in range(_CLOSE_CONCURRENCY)))


def round_up_ttl(ttl: float) -> int:
    """Return the etcd TTL for `ttl`. etcd uses whole seconds, with a default minimum of 2."""
    return max(2, math.ceil(ttl))
