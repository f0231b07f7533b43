"""Remove expired leases from the record of leases (see `record.py`).

The record has no TTL, so a cooldown or a lease that is never released would stay in it until the
next lock in its hash slot. With unique lock names, that would leave a record in every slot.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final, NamedTuple

from ...._core.errors import LockError, TransientError
from ...._core.tasks import cancel_and_wait, create_shared_task
from ..keys import LockKeys
from .protocol import LuaScript, ScriptCall, SimpleScriptCall

_SWEEP: Final = LuaScript("record_sweep")
# The server starts a TTL later than the client does. This is also the least time between sweeps.
_DELAY_S: Final = 0.5
_CALLS_PER_STEP: Final = 100


class _Sweep(NamedTuple):
    due_at: float
    keys: LockKeys


class Sweeper:
    """Sweeps a hash slot once the last lease that the client requested in it has expired.

    Args:
        execute: Runs a script call, with a timeout.
    """

    def __init__(self, execute: Callable[[ScriptCall], Awaitable[object]]) -> None:
        self._execute = execute
        self._loop = asyncio.get_running_loop()
        self._sweeps: dict[str, _Sweep] = {}  # By the key of the slot's fencing counter.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def schedule(self, keys: LockKeys, ttl_ms: int) -> None:
        """Sweep a lock's slot after `ttl_ms`, in place of any sweep that was scheduled before."""
        due_at = self._loop.time() + ttl_ms / 1000 + _DELAY_S
        self._sweeps[keys.fence] = _Sweep(due_at, keys)
        if due_at < self._timer_due_at and self._task is None:
            self._set_timer(due_at)

    def cancel(self, keys: LockKeys) -> None:
        """Do not sweep a lock's slot, because its lease was released."""
        self._sweeps.pop(keys.fence, None)

    async def aclose(self) -> None:
        """Cancel the timer and the task."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_and_wait(self._task)

    def _set_timer(self, due_at: float) -> None:
        if self._is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_at = due_at
        self._timer = self._loop.call_at(due_at, self._on_timer, context=Context())

    def _on_timer(self) -> None:
        self._timer_due_at = math.inf
        self._task = create_shared_task(self._sweep_due_slots(), name="aiodlock record sweep")

    async def _sweep_due_slots(self) -> None:
        now = self._loop.time()
        due_keys = [sweep.keys for sweep in self._sweeps.values() if sweep.due_at <= now]
        for keys in due_keys:
            self.cancel(keys)
        remaining = iter(due_keys)
        while step := list(itertools.islice(remaining, _CALLS_PER_STEP)):
            if not any(await asyncio.gather(*map(self._sweep, step))):
                break  # The server is unavailable. The next lock in each slot will sweep it.
        self._task = None
        if self._sweeps:
            next_due_at = min(sweep.due_at for sweep in self._sweeps.values())
            self._set_timer(max(next_due_at, now + _DELAY_S))

    async def _sweep(self, keys: LockKeys) -> bool:
        try:
            await self._execute(SimpleScriptCall(_SWEEP, "", [keys.record, keys.fence]))
        except (LockError, TransientError):
            return False
        return True
