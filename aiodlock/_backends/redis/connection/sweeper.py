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

from ...._core.base.tasks import cancel_and_wait, create_shared_task
from ...._core.errors import LockError, TransientError
from ..keys import LockKeys
from .script_calls import LuaScript, ScriptCall, SimpleScriptCall

SWEEP: Final = LuaScript("record_sweep")
# The server starts a TTL later than the client does. This is also the least time between sweeps.
_DELAY_S: Final = 0.5
_CALLS_PER_STEP: Final = 100


class _Sweep(NamedTuple):
    due_at: float
    keys: LockKeys


class Sweeper:
    """Sweeps a hash slot once the client's last lease, cooldown or ticket in it has expired.

    To bound its memory, it remembers one lease and one reservation (a cooldown or a ticket) for
    each slot. If it forgets a lease, the next lock in the slot removes it.

    Args:
        execute: Runs a script call, with a timeout.
    """

    def __init__(self, execute: Callable[[ScriptCall], Awaitable[object]]) -> None:
        self._execute = execute
        self._loop = asyncio.get_running_loop()
        # These are keyed by the key of the slot's fencing counter.
        self._leases: dict[str, _Sweep] = {}
        self._reservations: dict[str, _Sweep] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def add_lease(self, keys: LockKeys, ttl_ms: int) -> None:
        """Sweep a lock's slot after `ttl_ms`, unless the lease is extended or released."""
        self._leases[keys.fence] = self._schedule(keys, ttl_ms)

    def remove_lease(self, keys: LockKeys) -> None:
        """Cancel the sweep for a lease that was released."""
        self._leases.pop(keys.fence, None)

    def add_reservation(self, keys: LockKeys, ttl_ms: int) -> None:
        """Sweep a lock's slot after the cooldown or ticket that replaces a lease."""
        self.remove_lease(keys)
        sweep = self._schedule(keys, ttl_ms)
        self._reservations[keys.fence] = max(sweep, self._reservations.get(keys.fence, sweep))

    async def aclose(self) -> None:
        """Cancel the timer and the task."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_and_wait(self._task)

    def _schedule(self, keys: LockKeys, ttl_ms: int) -> _Sweep:
        due_at = self._loop.time() + ttl_ms / 1000 + _DELAY_S
        if due_at < self._timer_due_at and self._task is None:
            self._set_timer(due_at)
        return _Sweep(due_at, keys)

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
        remaining = iter(_pop_due(self._leases, now) + _pop_due(self._reservations, now))
        while step := list(itertools.islice(remaining, _CALLS_PER_STEP)):
            if not any(await asyncio.gather(*map(self._sweep, step))):
                break  # The server is unavailable. The next lock in each slot will sweep it.
        self._task = None
        if sweeps := [*self._leases.values(), *self._reservations.values()]:
            next_due_at = min(sweep.due_at for sweep in sweeps)
            self._set_timer(max(next_due_at, now + _DELAY_S))

    async def _sweep(self, keys: LockKeys) -> bool:
        call = SimpleScriptCall(SWEEP, "", [keys.record, keys.fence])
        call.can_hedge = False  # Closing the client would wait for the duplicate.
        try:
            await self._execute(call)
        except (LockError, TransientError):
            return False
        return True


def _pop_due(sweeps: dict[str, _Sweep], now: float) -> list[LockKeys]:
    due_slots = [slot for slot, sweep in sweeps.items() if sweep.due_at <= now]
    return [sweeps.pop(slot).keys for slot in due_slots]
