"""The watchdog, a background task that extends all the leases of one client.

A lease is extended when a third of its remaining time has passed. The watchdog task
(`Watchdog._run`) starts only when the first extension is due, so it never starts if locks are held
only briefly. The task is cancelled when there are no more leases to extend.

The watchdog task never waits for the server. It sends each batch of extensions from a child task,
and separate timers detect leases that reach their deadlines. An unresponsive server therefore does
not delay other extensions, or the report that a lease was lost.

Always close the client before the program exits. On exit, `asyncio.run()` cancels all existing
tasks and waits for them to finish. If an extension becomes due during that wait, a new watchdog
task starts and is never cancelled. asyncio then logs "Task was destroyed but it is pending".
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Coroutine
from contextvars import Context
from typing import Any, Final

from . import clock
from .backend import Backend, TransientError
from .controller import LeaseController
from .errors import LockError
from .state import ExtendRequest
from .tasks import cancel_and_wait, create_shared_task

_RETRY_FIRST_S: Final = 0.02
_RETRY_MAX_S: Final = 1.0
# The watchdog waits this long before it adds a lease to its schedule of extensions. Most leases are
# released sooner, so they never incur the cost of scheduling.
_SCHEDULING_DELAY_S: Final = 0.1
_FAILURES: Final = (LockError, TransientError)

_Batch = dict[LeaseController, ExtendRequest]


class Watchdog:
    """Extends the leases of one client, and marks them as lost if they expire.

    A lease that needs extending is in exactly one of `_unscheduled`, `_scheduled` and `_in_flight`.
    Each collection in this class has at most one entry per lease.

    The watchdog's tasks and timers are shared by all callers, so they run in an empty
    `contextvars.Context`. Otherwise, they would see the context variables of whichever caller
    started them, and would keep those values in memory.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._loop = asyncio.get_running_loop()
        self._unscheduled: dict[LeaseController, None] = {}  # Used as an ordered set.
        # Maps a time (in units of `clock.TIMER_TICK_S`) to the leases to extend at that time.
        self._scheduled: dict[int, dict[LeaseController, None]] = {}
        self._in_flight: set[LeaseController] = set()
        # The number of consecutive failed extensions of each lease.
        self._failures: dict[LeaseController, int] = {}
        self._deadline_timers: dict[LeaseController, asyncio.TimerHandle] = {}
        self._scheduling_timer: asyncio.TimerHandle | None = None
        self._wakeup_timer: asyncio.TimerHandle | None = None
        self._wakeup_tick = math.inf
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._all_tasks: set[asyncio.Task[None]] = set()

    def watch(self, controller: LeaseController) -> None:
        """Schedule the lease's next extension, or an expiry check if it will not be extended."""
        if not (controller.options.auto_extend and controller.should_keep_extending()):
            self._watch_deadline(controller)
            self._cancel_task_if_idle()
        elif controller.remaining > 10 * _SCHEDULING_DELAY_S:
            self._unscheduled[controller] = None
            if self._scheduling_timer is None:
                self._scheduling_timer = self._loop.call_later(
                    _SCHEDULING_DELAY_S, self._schedule_pending_leases, context=Context()
                )
        else:
            self._schedule_extension(controller)

    def unwatch(self, controller: LeaseController) -> asyncio.Task[None] | None:
        """Stop watching a lease.

        If no leases are left to extend, cancel the watchdog task and return the cancelled task.
        """
        self._unscheduled.pop(controller, None)
        if controller.due_tick is not None:
            self._unschedule(controller)
        self._in_flight.discard(controller)
        if self._deadline_timers or self._failures:
            self._clear_failures_and_deadline_timer(controller)
        return None if self._task is None else self._cancel_task_if_idle()

    async def aclose(self) -> None:
        """Cancel the remaining timers and tasks. Call `unwatch` for every lease first."""
        for timer in (self._scheduling_timer, self._wakeup_timer):
            if timer is not None:
                timer.cancel()
        await cancel_and_wait(*self._all_tasks)

    # The watchdog task

    async def _run(self) -> None:
        """Extend each lease when its extension is due. Runs until cancelled."""
        children: set[asyncio.Task[None]] = set()
        try:
            while True:
                await self._sleep_until_due()
                children = {child for child in children if not child.done()}
                children.update(map(self._start_batch, self._take_due_batches()))
        except asyncio.CancelledError:
            await cancel_and_wait(*children)
            raise

    async def _sleep_until_due(self) -> None:
        self._wakeup.clear()
        self._set_wakeup_timer()
        await self._wakeup.wait()

    def _take_due_batches(self) -> list[_Batch]:
        """Unschedule the leases that need extending now, and group them into batches."""
        batches: list[_Batch] = []
        latest: dict[tuple[int, int], _Batch] = {}
        for controller in self._expire_overdue_and_list_due():
            self._unschedule(controller)
            if not controller.should_keep_extending():
                self.watch(controller)
                continue
            self._in_flight.add(controller)
            request = controller.begin_extension(controller.options.ttl)
            if controller in self._failures:
                # This lease's last extension failed. Retry it in a separate request, in case this
                # lease caused its whole batch to fail.
                batches.append({controller: request})
                continue
            # A batch's request timeout is based on the lease that expires first. Put leases in the
            # same batch only if their remaining times are within a factor of two, so that no lease
            # gets a much shorter timeout than it would on its own.
            key = request.ttl_ms, math.frexp(controller.remaining)[1]
            if key not in latest or len(latest[key]) >= self._backend.max_extend_batch:
                latest[key] = {}
                batches.append(latest[key])
            latest[key][controller] = request
        return batches

    def _start_batch(self, batch: _Batch) -> asyncio.Task[None]:
        def watch_deadlines() -> None:
            for controller in batch:
                self._watch_deadline(controller)

        def reschedule_unanswered(_: object) -> None:
            deadline_timer.cancel()
            for controller in batch:
                self._in_flight.discard(controller)
                self.watch(controller)

        remaining = min(controller.remaining for controller in batch)
        # The extend request can outlast its timeout, for example while the backend waits for Redis
        # Sentinel. A lease could then expire unnoticed, so set a timer for the earliest expiry.
        deadline_timer = self._loop.call_later(remaining, watch_deadlines, context=Context())
        # Limit the request to half of the remaining time, to leave time for a retry.
        child = self._create_task(self._extend(batch, remaining / 2), "aiodlock watchdog batch")
        # The task may end before every lease in the batch has a result, so reschedule the remaining
        # leases when it ends. Use a callback, because a `finally` block in the task would not run
        # if the task were cancelled before it started.
        child.add_done_callback(reschedule_unanswered)
        return child

    async def _extend(self, batch: _Batch, timeout: float) -> None:
        """Extend the leases with one request. Remove each from `batch` once it has a result."""
        controllers = list(batch)
        try:
            replies = await self._backend.extend(
                controllers, ttl_ms=batch[controllers[0]].ttl_ms, timeout=timeout
            )
        # `extend` returns errors instead of raising them, so an exception here is a bug. Report it,
        # then treat it as a failed extension so that the watchdog tries again.
        except Exception as error:
            message = "Unexpected error while extending leases"
            self._loop.call_exception_handler({"message": message, "exception": error})
            replies = [TransientError(message)] * len(controllers)
        for controller, reply in zip(controllers, replies, strict=True):
            if not isinstance(reply, _FAILURES):
                controller.apply_extension(reply, batch[controller])
                if self._deadline_timers or self._failures:
                    self._clear_failures_and_deadline_timer(controller)
            del batch[controller]
            self._in_flight.discard(controller)
            if isinstance(reply, _FAILURES) and controller.should_keep_extending():
                self._schedule_retry(controller)
            else:
                self.watch(controller)

    # Starting and stopping the watchdog task

    def _set_wakeup_timer(self, tick: int | None = None) -> None:
        """Set the timer to fire no later than `tick`, a time in units of `clock.TIMER_TICK_S`.

        By default, use the time of the earliest scheduled extension.
        """
        earliest = min(self._scheduled, default=math.inf) if tick is None else tick
        if earliest < self._wakeup_tick:
            if self._wakeup_timer is not None:
                self._wakeup_timer.cancel()
            self._wakeup_tick = earliest
            self._wakeup_timer = self._loop.call_at(
                earliest * clock.TIMER_TICK_S, self._wake, context=Context()
            )

    def _wake(self) -> None:
        """If an extension is due, wake the watchdog task, starting it if necessary."""
        self._wakeup_tick = math.inf
        # Leases may have expired while the event loop was blocked. Mark them as lost here instead
        # of in the watchdog task, which will not run until the next iteration of the event loop.
        if not self._expire_overdue_and_list_due():
            self._set_wakeup_timer()
        elif self._task is None or self._task.done() or self._task.cancelling():
            self._task = self._create_task(self._run(), "aiodlock watchdog")
            # If other code cancels the watchdog task, restart it only when the next extension is
            # due. Some shutdown code keeps cancelling tasks until none is left, and would never
            # finish if the task restarted immediately.
            self._task.add_done_callback(lambda _: self._set_wakeup_timer())
        else:
            self._wakeup.set()

    def _cancel_task_if_idle(self) -> asyncio.Task[None] | None:
        if self._unscheduled or self._scheduled or self._in_flight:
            return None
        task, self._task = self._task, None
        if task is None or self._loop.is_closed():
            return None
        # Other code may already have cancelled the watchdog task. A second cancellation would
        # interrupt the task while it waits for its child tasks to exit.
        if not task.cancelling():
            task.cancel()
        return task

    def _create_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = create_shared_task(work, name=name)
        self._all_tasks.add(task)
        task.add_done_callback(self._all_tasks.discard)
        return task

    # The schedule

    def _schedule_pending_leases(self) -> None:
        pending, self._unscheduled, self._scheduling_timer = self._unscheduled, {}, None
        for controller in pending:
            self._schedule_extension(controller, age=_SCHEDULING_DELAY_S)

    def _schedule_extension(self, controller: LeaseController, age: float = 0.0) -> None:
        """Schedule the lease's next extension for when a third of its remaining time has passed.

        If this call was deferred by `age` seconds, the extension is scheduled as if the call had
        been made that many seconds ago.
        """
        delay = clock.compute_extension_delay(controller.remaining + age, random.random()) - age
        self._schedule(controller, clock.compute_due_tick(self._loop.time(), delay))

    def _schedule_retry(self, controller: LeaseController) -> None:
        """Schedule a retry of a failed extension, with exponential backoff.

        The delay is at most a quarter of the lease's remaining time.
        """
        failures = self._failures[controller] = self._failures.get(controller, 0) + 1
        backoff = clock.compute_backoff(failures, initial_s=_RETRY_FIRST_S, max_s=_RETRY_MAX_S)
        tick = clock.compute_due_tick(self._loop.time(), min(backoff, controller.remaining / 4))
        self._schedule(controller, max(tick, self._current_tick() + 1))
        self._watch_deadline(controller)
        controller.mark_at_risk()

    def _schedule(self, controller: LeaseController, tick: int) -> None:
        controller.due_tick = tick
        self._scheduled.setdefault(tick, {})[controller] = None
        if tick < self._wakeup_tick:
            self._set_wakeup_timer(tick)

    def _unschedule(self, controller: LeaseController) -> None:
        tick, controller.due_tick = controller.due_tick, None
        if tick is not None:
            del self._scheduled[tick][controller]
            if not self._scheduled[tick]:
                del self._scheduled[tick]

    def _current_tick(self) -> int:
        # A timer may fire slightly early. Rounding down would then give the previous tick, and the
        # leases that the timer was set for would not be due yet. Round to the nearest tick instead.
        return round(self._loop.time() / clock.TIMER_TICK_S)

    # Deadlines

    def _expire_overdue_and_list_due(self) -> list[LeaseController]:
        """Mark expired leases as lost, and return the other leases that are due for extension."""
        now = self._current_tick()
        ticks = sorted(tick for tick in self._scheduled if tick <= now)
        # Iterate over a copy, because marking a lease as lost removes it from the schedule.
        due = [controller for tick in ticks for controller in self._scheduled[tick]]
        for controller in due:
            try:
                controller.expire_if_overdue()
            except Exception as error:  # An error for one lease must not affect the others.
                message = f"Unexpected error while marking the lease on {controller.name!r} as lost"
                self._loop.call_exception_handler({"message": message, "exception": error})
        return [controller for controller in due if controller.due_tick is not None]

    def _watch_deadline(self, controller: LeaseController) -> None:
        """Mark the lease as lost if it has expired. Otherwise, set a timer for its deadline.

        The timer calls this method again, because an extension may have moved the deadline.
        """
        self._cancel_deadline_timer(controller)
        if controller.expire_if_overdue():
            self._deadline_timers[controller] = self._loop.call_later(
                controller.remaining, self._watch_deadline, controller, context=Context()
            )

    def _cancel_deadline_timer(self, controller: LeaseController) -> None:
        if (timer := self._deadline_timers.pop(controller, None)) is not None:
            timer.cancel()

    def _clear_failures_and_deadline_timer(self, controller: LeaseController) -> None:
        self._failures.pop(controller, None)
        self._cancel_deadline_timer(controller)
