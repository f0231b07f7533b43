"""Remove keys on time when etcd would expire them late.

Every leader election and every restart resets all etcd leases to their full TTL. Relying on expiry
could therefore delay a daily job by a day, and repeated elections could delay it indefinitely.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

from ..._core import clock
from ..._core.backend import TransientError
from ..._core.errors import LockError
from ..._core.tasks import cancel_and_wait

_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S = 0.05, 2.0
_MAX_OBSERVED_COOLDOWNS: Final = 10_000


class CleanupTasks:
    """Requests that are retried until they succeed or the client closes.

    There is one task for each cooldown and each failed release of this client.
    """

    def __init__(self) -> None:
        self._tasks: dict[Hashable, asyncio.Task[None]] = {}
        self._is_closed = False

    def schedule(
        self, target: Hashable, start_at: float, request: Callable[[], Awaitable[object]]
    ) -> None:
        """Send `request` at the time `start_at`, unless `target` already has a task."""
        if not self._is_closed and target not in self._tasks:
            task = asyncio.create_task(_retry(request, start_at), name="aiodlock cleanup")
            self._tasks[target] = task
            task.add_done_callback(lambda _: self._tasks.pop(target))

    async def aclose(self) -> None:
        """Cancel all tasks, and accept no new ones."""
        self._is_closed = True
        await cancel_and_wait(*self._tasks.values())


async def _retry(request: Callable[[], Awaitable[object]], start_at: float) -> None:
    while (remaining := start_at - clock.now()) > 0:  # noqa: ASYNC110 - a timer may fire slightly early
        await asyncio.sleep(remaining)
    for failures in itertools.count(1):
        with contextlib.suppress(TransientError, LockError):  # A denied login may be temporary too.
            await request()
            return
        delay = clock.compute_backoff(
            failures, initial_s=_MIN_RETRY_DELAY_S, max_s=_MAX_RETRY_DELAY_S
        )
        await asyncio.sleep(clock.apply_jitter(delay, random.random()))


class ObservedCooldowns:
    """Tracks the end time of each cooldown seen, in case its owner is not there to remove it.

    The etcd lease of a cooldown is never renewed or reused. Every remaining TTL that etcd reports
    for it is therefore an upper bound on the cooldown, and the earliest bound applies. No wall
    clocks are compared. At most `_MAX_OBSERVED_COOLDOWNS` recently seen cooldowns are remembered.
    """

    def __init__(self) -> None:
        self._ends_at: OrderedDict[str, float] = OrderedDict()

    def observe(self, lease_id: str, ttl_left: float) -> float:
        """Record the TTL that etcd reported, and return the most seconds that can still remain."""
        now = clock.now()
        ends_at = min(self._ends_at.pop(lease_id, math.inf), now + ttl_left)
        self._ends_at[lease_id] = ends_at
        if len(self._ends_at) > _MAX_OBSERVED_COOLDOWNS:
            self._ends_at.popitem(last=False)
        return ends_at - now
