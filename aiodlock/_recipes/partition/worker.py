"""The worker that acquires one item of a partition group and runs `serve` for it.

A worker reuses the retry logic of `JobRunner`. Unlike a job, it gives up instead of waiting if
another member holds the lock.

Each lease is acquired, used and released by a single task. Passing a lease to another task would
risk leaking the lease if either task were cancelled during the transfer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias

from ..._core import clock
from ..._core.controller import LeaseController
from ..._core.errors import LeaseLostError, LockError
from ..._core.lease import Lease
from ..._core.lock import Lock
from ..._core.options import Backoff
from ..job import JobRunner, log_job_interrupted

_log = logging.getLogger("aiodlock")

ServeFunction: TypeAlias = Callable[[str, Lease], Coroutine[Any, Any, object]]

# Warn if `serve` is still running this long after it was cancelled.
_STUCK_WARNING_DELAY_S: Final = 3.0


class ItemWorker(JobRunner):
    """Runs `serve` for one item until the item is released or lost, and retries after failures."""

    lease: Lease | None = None
    acquire_error: LockError | None = None
    """The error that acquiring the lock raised, if any. A busy lock is not an error."""
    is_stopping = False
    """Whether the worker is stopping, either on request or because it did not get the lock.

    A stopping worker's item does not count toward the member's quota.
    """
    _next_run_at = 0.0

    def __init__(self, lock: Lock, name: str, serve: ServeFunction, retry: Backoff) -> None:
        async def work(lease: Lease) -> None:
            await serve(name, lease)
            if not self.is_stopping and lease.state != "lost":
                raise RuntimeError("serve() returned, but it must run until it is cancelled")

        super().__init__(lambda _: lock, work, every=None, retry=retry, max_hold=None)
        self.attempt_finished = asyncio.Event()

    async def run(self) -> None:
        """Acquire the item's lock and run `serve`, and repeat both steps if `serve` fails.

        Each run of `serve` gets a new lease, and so a new fencing token. If the lease were reused,
        a `fence.claim()` call in `serve` would fail, because a token can be claimed only once.
        """
        try:
            while lease := await self._try_acquire():
                async with lease:
                    await self._run_and_reschedule(lease)
                    if lease.state != "lost":
                        await asyncio.sleep(self._next_run_at - clock.now())
        except LeaseLostError as lost_error:
            log_job_interrupted(lost_error)

    async def _try_acquire(self) -> Lease | None:
        self.lease = None
        try:
            self.lease = await self._lock.try_acquire(wait_timeout=0)
        except LockError as error:
            self.acquire_error = error
        self.is_stopping = self.lease is None
        self.attempt_finished.set()
        return self.lease

    def _delay_next_run(self, controller: LeaseController, next_run_at: float) -> None:
        """Record when to restart `serve`. The worker keeps the lease until then.

        The base class enforces the delay with a cooldown, which keeps the lock unavailable even
        after it is released. Here, a cooldown would prevent another member from taking over the
        item, so this method does not set one.
        """
        self._next_run_at = next_run_at

    async def _wait_for_cancelled_work(
        self, work_task: asyncio.Task[object]
    ) -> asyncio.CancelledError | None:
        """Wait for a cancelled `serve` call to end.

        If the lease is lost during the wait, cancel `serve` again, because another member may now
        start serving the item. If the calling task is cancelled during the wait, return the
        `CancelledError` instead of raising it.
        """
        assert self.lease is not None
        self.is_stopping, was_held, cancelled = True, self.lease.is_held, None
        warning_delay_s = min(_STUCK_WARNING_DELAY_S, self._lock.ttl)
        warning_timer = asyncio.get_running_loop().call_later(
            warning_delay_s, self._warn_serve_still_running, warning_delay_s
        )
        while not work_task.done():
            try:
                await asyncio.wait((work_task,))
            except asyncio.CancelledError as cancel_error:
                cancelled = cancel_error
                if was_held and not self.lease.is_held:
                    was_held = False
                    work_task.cancel()
        warning_timer.cancel()
        return cancelled

    def _warn_serve_still_running(self, seconds: float) -> None:
        _log.warning(
            "serve() for lock %r is still running %g s after it was cancelled; "
            "the lock will not be released until serve() exits",
            self._lock.name,
            seconds,
            extra={"lock_name": self._lock.name},
        )
