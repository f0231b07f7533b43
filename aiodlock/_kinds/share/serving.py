"""One name of a share on this instance, from its first try to its last release.

How to think about it: it is a job that does not stand by. Each lease is acquired, used and released
by one task, so no cancel finds a lease on its way from one task to another.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

from ..._core import clock
from ..._core.errors import LeaseLostError, LockError, NameTakenError, ServerUnreachable
from ..._core.hold import Hold
from ..._core.lease import Lease
from ..._core.lock import Lock
from ..._core.options import Backoff
from ..._core.tasks import outlast
from ..job import Job, tell_cut_off

_log = logging.getLogger("aiodlock")

Serve: TypeAlias = Callable[[str, Lease], Coroutine[Any, Any, object]]

# After how long a `serve` that was cancelled, and goes on, is told of.
_STUCK_S: Final = 3.0


class Serving(Job):
    """Runs `serve` for one name, again and again, until the name is given up or lost."""

    lease: Lease | None = None
    trouble: LockError | None = None
    """Why its last try failed, unless another has the name."""
    is_ending = False
    """Whether it counts no more, however long its `serve` takes to end."""
    _next_at = 0.0

    def __init__(self, lock: Lock, name: str, serve: Serve, retry: Backoff) -> None:
        async def work(lease: Lease) -> None:
            await serve(name, lease)
            if not self.is_ending and lease.state != "lost":
                raise RuntimeError("serve returned; it must go on until it is cancelled")

        super().__init__(lock, work, every=None, retry=retry, max_hold=None)
        self.has_tried = asyncio.Event()

    async def run(self) -> None:
        """Each run has a new lease: a fence lets a fencing token claim only once."""
        try:
            while lease := await self._try():
                async with lease:
                    await self._run_once(lease)
                    await asyncio.sleep(self._next_at - clock.now())
        except LeaseLostError as lost:
            tell_cut_off(lost)

    async def _try(self) -> Lease | None:
        self.lease = None
        try:
            self.lease = await self._lock.try_acquire()
        except (ServerUnreachable, NameTakenError) as error:
            self.trouble = error
        self.is_ending = self.lease is None
        self.has_tried.set()
        return self.lease

    def _hold_back(self, hold: Hold, next_at: float) -> None:
        """Under the lease: a name that was kept could not move, or be freed, during the pause."""
        self._next_at = next_at

    async def _wait_for_end(self, working: asyncio.Task[object]) -> asyncio.CancelledError | None:
        self.is_ending = True
        name, patience_s = self._lock.name, min(_STUCK_S, self._lock.ttl)
        cancelled = await outlast(working, within=patience_s)
        if not working.done():
            _log.warning(
                "serve of %r was cancelled %g s ago, and has not ended; its name waits for it",
                name,
                patience_s,
                extra={"lock_name": name},
            )
        return await super()._wait_for_end(working) or cancelled
