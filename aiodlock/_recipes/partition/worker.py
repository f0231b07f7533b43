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
from ..._core.controller import Hold
from ..._core.errors import LeaseLostError, LockError
from ..._core.lease import Lease
from ..._core.lock import Lock
from ..._core.options import Backoff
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

        super().__init__(lambda _: lock, work, every=None, retry=retry, max_hold=None)
        self.has_tried = asyncio.Event()

    async def run(self) -> None:
        """Each run has a new lease: a fence lets a fencing token claim only once."""
        try:
            while lease := await self._try():
                async with lease:
                    await self._run_once(lease)
                    if lease.state != "lost":
                        await asyncio.sleep(self._next_at - clock.now())
        except LeaseLostError as lost:
            tell_cut_off(lost)

    async def _try(self) -> Lease | None:
        self.lease = None
        try:
            self.lease = await self._lock.try_acquire()
        except LockError as error:
            self.trouble = error
        self.is_ending = self.lease is None
        self.has_tried.set()
        return self.lease

    def _hold_back(self, hold: Hold, next_at: float) -> None:
        """Under the lease: a name that was kept could not move, or be freed, during the pause."""
        self._next_at = next_at

    async def _wait_for_end(self, working: asyncio.Task[object]) -> asyncio.CancelledError | None:
        """If the lease is lost meanwhile, `serve` is cancelled again: another may begin now."""
        assert self.lease is not None
        self.is_ending, was_held, cancelled = True, self.lease.is_held, None
        patience_s = min(_STUCK_S, self._lock.ttl)
        warning = asyncio.get_running_loop().call_later(patience_s, self._tell_stuck, patience_s)
        while not working.done():
            try:
                await asyncio.wait((working,))
            except asyncio.CancelledError as cancel:
                cancelled = cancel
                if was_held and not self.lease.is_held:
                    was_held = False
                    working.cancel()
        warning.cancel()
        return cancelled

    def _tell_stuck(self, seconds: float) -> None:
        _log.warning(
            "serve of %r was cancelled %g s ago, and has not ended; its name waits for it",
            self._lock.name,
            seconds,
            extra={"lock_name": self._lock.name},
        )
