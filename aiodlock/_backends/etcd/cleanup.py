"""Removes keys on time when etcd does not.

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
from ..._core.backend import NoAnswer
from ..._core.errors import LockError
from ..._core.tasks import stop

_RETRY_MIN_S, _RETRY_MAX_S = 0.05, 2.0
_OBSERVED_MAX: Final = 10_000


class CleanupTasks:
    """Requests that are retried until they succeed or the client closes.

    There is one task for each cooldown and each failed release of this client.
    """

    def __init__(self) -> None:
        self._tasks: dict[Hashable, asyncio.Task[None]] = {}
        self._is_closed = False

    def schedule(
        self, target: Hashable, at: float, request: Callable[[], Awaitable[object]]
    ) -> None:
        """Send *request* at the time *at*, unless *target* already has a task."""
        if not self._is_closed and target not in self._tasks:
            task = asyncio.create_task(_retry(request, at), name="aiodlock cleanup")
            self._tasks[target] = task
            task.add_done_callback(lambda _: self._tasks.pop(target))

    async def aclose(self) -> None:
        """Cancel all tasks, and accept no new ones."""
        self._is_closed = True
        await stop(*self._tasks.values())


async def _retry(request: Callable[[], Awaitable[object]], at: float) -> None:
    while (left := at - clock.now()) > 0:  # noqa: ASYNC110 - a timer may fire slightly early
        await asyncio.sleep(left)
    for failures in itertools.count(1):
        with contextlib.suppress(NoAnswer, LockError):  # A denied login may be temporary too.
            await request()
            return
        delay = clock.growing(failures, first_s=_RETRY_MIN_S, most_s=_RETRY_MAX_S)
        await asyncio.sleep(clock.jittered(delay, random.random()))


class ObservedCooldowns:
    """When the cooldowns that this client has run into end, even if their owners are gone.

    The etcd lease of a cooldown is never renewed or reused. Every remaining TTL that etcd reports
    for it is therefore an upper bound on the cooldown, and the earliest bound holds. No wall clocks
    are compared. At most `_OBSERVED_MAX` recently seen cooldowns are remembered.
    """

    def __init__(self) -> None:
        self._ends_at: OrderedDict[str, float] = OrderedDict()

    def observe(self, lease_id: str, ttl_left: float) -> float:
        """Record a remaining TTL that was rounded up. Return the seconds that are left at most."""
        now = clock.now()
        ends_at = min(self._ends_at.pop(lease_id, math.inf), now + ttl_left)
        self._ends_at[lease_id] = ends_at
        if len(self._ends_at) > _OBSERVED_MAX:
            self._ends_at.popitem(last=False)
        return ends_at - now
