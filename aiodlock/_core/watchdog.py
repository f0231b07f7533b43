"""Extends the leases of a client: a hold at rest is one entry in a table, with no task or timer.

How to think about it: a hold is due when a third of its time is over. One timer wakes all that are
due at about the same time, and one call extends them; then they rest again. Most holds end long
before that, so a young one is only noted.

Only trouble has an object of its own: a `Watchdog` asks again, and tells of the deadline by a timer
that no silent server can delay. So does that of a hold that nobody extends.
"""

from __future__ import annotations

import asyncio
import math
import random
from typing import Final

from . import clock
from .errors import LockError
from .hold import Hold
from .state import Asked
from .store import NoAnswer, Store
from .tasks import running_task, stop

_RETRY_FIRST_S: Final = 0.02
_RETRY_MAX_S: Final = 1.0
_RETRY_LEAST_S: Final = 0.005
# For so long a hold is young, if it is valid for much longer.
_YOUNG_S: Final = 0.1


class Watchdogs:
    """Knows when each hold is due. Bound: one entry for each that is not gone."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._extending: set[asyncio.Task[None]] = set()
        self._awake: dict[str, Watchdog] = {}  # By owner token.
        self._young: dict[str, Hold] = {}
        self._growing: asyncio.TimerHandle | None = None
        self._resting: dict[int, dict[str, Hold]] = {}  # By the step in which they are due.
        self._timer: asyncio.TimerHandle | None = None
        self._wake_step = math.inf

    def watch(self, hold: Hold) -> None:
        """From now on look after *hold*: it rests, unless it is over or not to be extended."""
        if not (hold.options.auto_extend and hold.wants_extension()):
            if hold.validity.is_open:
                self._awake[hold.token] = Watchdog(hold, self)
        elif hold.validity.left > 10 * _YOUNG_S:
            self._young[hold.token] = hold
            if self._growing is None:
                self._growing = self._loop.call_later(_YOUNG_S, self._grow)
        else:
            self._rest(hold)

    def _grow(self) -> None:
        young, self._young, self._growing = self._young, {}, None
        for hold in young.values():
            self._rest(hold, age=_YOUNG_S)

    def _rest(self, hold: Hold, age: float = 0.0) -> None:
        """Until a third of the time is over that it had *age* seconds ago."""
        pause = clock.extension_delay(hold.validity.left + age, random.random()) - age
        step = hold.due_step = clock.step_at_end(self._loop.time(), pause)
        self._resting.setdefault(step, {})[hold.token] = hold
        if step < self._wake_step:
            self._wake_at(step)

    def stop(self, hold: Hold) -> asyncio.Task[None] | None:
        """Extend it no more; the task that is still to end, if there is one."""
        if self._young.pop(hold.token, None) is not None:
            return None
        step, hold.due_step = hold.due_step, None
        if step is not None:
            resting = self._resting[step]
            del resting[hold.token]
            if not resting:
                del self._resting[step]
            return None
        watchdog = self._awake.get(hold.token)
        return None if watchdog is None else watchdog.stop()

    def forget(self, token: str) -> None:
        """Drop its watchdog: the hold is gone, or rests again."""
        self._awake.pop(token, None)

    async def aclose(self) -> None:
        """No timer and no task is left."""
        for timer in (self._growing, self._timer):
            if timer is not None:
                timer.cancel()
        await stop(*self._extending)

    def _wake_at(self, step: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wake_step = step
        self._timer = self._loop.call_at(step * clock.STEP_S, self._wake)

    def _wake(self) -> None:
        self._wake_step = math.inf
        now = round(self._loop.time() / clock.STEP_S)  # A timer may be a moment early.
        steps = sorted(step for step in self._resting if step <= now)
        # By what is asked for, and the power of two of the time that is left.
        due: dict[tuple[int, int], list[tuple[Hold, Asked]]] = {}
        # A list: an observer that is told of one loss may find others, which then rest no more.
        for hold in [hold for step in steps for hold in self._resting[step].values()]:
            self.stop(hold)
            try:
                hold.notice_deadline()
            except Exception as error:  # One that fails must not keep the others asleep.
                message = f"the loss of {hold.name!r} was not told"
                self._loop.call_exception_handler({"message": message, "exception": error})
            if hold.wants_extension():
                asked = hold.validity.ask(hold.options.ttl)
                kind = asked.ttl_ms, math.frexp(hold.validity.left)[1]
                due.setdefault(kind, []).append((hold, asked))
            else:
                self.watch(hold)
        for (ttl_ms, _), those in due.items():
            most = self._store.extends_together
            for first in range(0, len(those), most):
                self._begin(those[first : first + most], ttl_ms)
        if self._resting:
            self._wake_at(min(self._resting))

    def _begin(self, due: list[tuple[Hold, Asked]], ttl_ms: int) -> None:
        task = self._loop.create_task(self._extend(due, ttl_ms), name="aiodlock extending")
        self._extending.add(task)

        def end(task: asyncio.Task[None]) -> None:
            # Not by the task itself: it may be cancelled before its first step.
            self._extending.discard(task)
            for hold, _ in due:
                self.watch(hold)

        task.add_done_callback(end)

    async def _extend(self, due: list[tuple[Hold, Asked]], ttl_ms: int) -> None:
        """All of them by one call; who got no answer gets a watchdog. *due* is empty then."""
        answers = await self._store.extend(
            [hold for hold, _ in due],
            ttl_ms=ttl_ms,
            within=min(hold.validity.left for hold, _ in due) / 2,
        )
        for answer in reversed(answers):
            hold, asked = due[-1]
            if not isinstance(answer, LockError | NoAnswer):
                hold.hear(answer, asked)
                self.watch(hold)
            elif hold.wants_extension():
                self._awake[hold.token] = Watchdog(hold, self, insists=True)
            del due[-1]


class Watchdog:
    """Tells one hold of its deadline; gets it extended, if it *insists*."""

    def __init__(self, hold: Hold, watchdogs: Watchdogs, *, insists: bool = False) -> None:
        self._hold = hold
        self._watchdogs = watchdogs
        self._task: asyncio.Task[None] | None = None
        self._end: asyncio.TimerHandle | None = None
        self._watch_deadline()
        if insists:
            self._task = hold.loop.create_task(self._run(), name=f"aiodlock watchdog {hold.name}")

    def stop(self) -> asyncio.Task[None] | None:
        """Extend no more; the task that is still to end, if there is one."""
        if self._end is not None:
            self._end.cancel()
        task = self._task
        if task is None or task.done() or task is running_task() or self._hold.loop.is_closed():
            return None
        task.cancel()
        return task

    def _watch_deadline(self) -> None:
        """Until it is over; at once where the loop stood still that long."""
        if self._hold.notice_deadline():
            left = self._hold.validity.left
            self._end = self._hold.loop.call_later(left, self._watch_deadline)

    async def _run(self) -> None:
        """After a try in vain: ask until there is an answer, or the hold is over."""
        hold, failures = self._hold, 1
        while True:
            hold.validity.endanger()
            await asyncio.sleep(_pause(failures, hold.validity.left))
            # After a suspend this wakes before the timer of the deadline does.
            hold.notice_deadline()
            if not hold.wants_extension():
                return
            try:
                await hold.extend_once(hold.options.ttl, within=hold.validity.left / 2)
            except (NoAnswer, LockError):
                failures += 1
            else:
                break
        self.stop()
        self._watchdogs.forget(hold.token)
        self._watchdogs.watch(hold)


def _pause(failures: int, left: float) -> float:
    """Seconds until the next try, which leaves time for more."""
    pause = clock.growing(failures, first_s=_RETRY_FIRST_S, most_s=_RETRY_MAX_S)
    return min(pause, max(_RETRY_LEAST_S, left / 4))
