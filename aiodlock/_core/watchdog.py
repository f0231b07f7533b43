"""The watchdog: one task per client that extends its leases in the background.

A lease is due when a third of its remaining time has passed. The task (`Watchdog._run`) starts when
the first lease is due, so a short lock never starts it, and is cancelled when no lease is left.

The task never waits for the server. Each batch of extensions runs in a child task, and a lease that
may expire has a deadline timer, so an unresponsive server delays neither other extensions nor the
report of a lost lease.

`asyncio.run()` cancels tasks only once. If a lease is never released, its client is never closed,
and an extension falls due while other tasks clean up, the task starts after that cancellation.
asyncio then reports that it was destroyed while pending. Closing the client prevents this.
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
from .tasks import cancel_and_wait

_RETRY_FIRST_S: Final = 0.02
_RETRY_MAX_S: Final = 1.0
# Most leases are released within this time, which saves the cost of scheduling them.
_SCHEDULING_DELAY_S: Final = 0.1
_FAILURES: Final = (LockError, TransientError)

_Batch = dict[LeaseController, ExtendRequest]


class Watchdog:
    """Extends the leases of one client and reports those that expire.

    A lease that needs extending is in exactly one of `_unscheduled`, `_scheduled` and `_in_flight`.
    No collection has more than one entry per lease.

    Tasks and timers serve all callers, so they run in an empty context: they neither see nor keep
    alive the context variables of the caller that happened to start them.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._loop = asyncio.get_running_loop()
        self._unscheduled: dict[LeaseController, None] = {}  # An ordered set.
        # Keyed by the time step when the leases are due.
        self._scheduled: dict[int, dict[LeaseController, None]] = {}
        self._in_flight: set[LeaseController] = set()
        self._failures: dict[LeaseController, int] = {}  # Consecutive failed extensions.
        self._deadline_timers: dict[LeaseController, asyncio.TimerHandle] = {}
        self._scheduling_timer: asyncio.TimerHandle | None = None
        self._wakeup_timer: asyncio.TimerHandle | None = None
        self._wakeup_step = math.inf
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._all_tasks: set[asyncio.Task[None]] = set()

    def watch(self, controller: LeaseController) -> None:
        """Schedule the next extension of a lease or, if there is none, watch its deadline."""
        if not (controller.options.auto_extend and controller.needs_extension()):
            self._watch_deadline(controller)
            self._cancel_if_idle()
        elif controller.remaining > 10 * _SCHEDULING_DELAY_S:
            self._unscheduled[controller] = None
            if self._scheduling_timer is None:
                self._scheduling_timer = self._loop.call_later(
                    _SCHEDULING_DELAY_S, self._schedule_pending, context=Context()
                )
        else:
            self._schedule_extension(controller)

    def stop(self, controller: LeaseController) -> asyncio.Task[None] | None:
        """Stop watching a lease. If it was the last one, cancel the task and return it."""
        self._unscheduled.pop(controller, None)
        if controller.due_step is not None:
            self._unschedule(controller)
        self._in_flight.discard(controller)
        if self._deadline_timers or self._failures:
            self._clear_failures(controller)
        return None if self._task is None else self._cancel_if_idle()

    async def aclose(self) -> None:
        """Cancel the remaining timers and tasks, after every lease has been stopped."""
        for timer in (self._scheduling_timer, self._wakeup_timer):
            if timer is not None:
                timer.cancel()
        await cancel_and_wait(*self._all_tasks)

    # The task

    async def _run(self) -> None:
        """Extend leases as they become due, until cancelled."""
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
        """Remove the due leases from the schedule and group those that can share a request."""
        batches: list[_Batch] = []
        latest: dict[tuple[int, int], _Batch] = {}
        for controller in self._check_due_leases():
            self._unschedule(controller)
            if not controller.needs_extension():
                self.watch(controller)
                continue
            self._in_flight.add(controller)
            request = controller.begin_extension(controller.options.ttl)
            if controller in self._failures:
                # Retry it alone, in case it is the reason why its batch failed.
                batches.append({controller: request})
                continue
            # The most urgent lease sets the timeout of a batch, so only group leases whose
            # remaining times are within a factor of two.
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
        # A backend can exceed its timeout, for example while it waits for the Sentinels.
        deadline_timer = self._loop.call_later(remaining, watch_deadlines, context=Context())
        # Wait for only half of the remaining time, to leave room for a retry.
        child = self._create_task(self._extend(batch, remaining / 2), "aiodlock watchdog batch")
        # A `finally` block would not run if the child is cancelled before its first step.
        child.add_done_callback(reschedule_unanswered)
        return child

    async def _extend(self, batch: _Batch, timeout: float) -> None:
        """Extend a batch with one request, and remove each lease from it once it is handled."""
        controllers = list(batch)
        try:
            replies = await self._backend.extend(
                controllers, ttl_ms=batch[controllers[0]].ttl_ms, timeout=timeout
            )
        except Exception as error:  # A bug, but the leases are at risk as after any other failure.
            message = "Unexpected error while extending leases"
            self._loop.call_exception_handler({"message": message, "exception": error})
            replies = [TransientError(message)] * len(controllers)
        for controller, reply in zip(controllers, replies, strict=True):
            if not isinstance(reply, _FAILURES):
                controller.apply_extension(reply, batch[controller])
                if self._deadline_timers or self._failures:
                    self._clear_failures(controller)
            del batch[controller]
            self._in_flight.discard(controller)
            if isinstance(reply, _FAILURES) and controller.needs_extension():
                self._schedule_retry(controller)
            else:
                self.watch(controller)

    # Starting and stopping the task

    def _set_wakeup_timer(self, step: int | None = None) -> None:
        """Wake up no later than `step`, which defaults to the earliest scheduled step."""
        earliest = min(self._scheduled, default=math.inf) if step is None else step
        if earliest < self._wakeup_step:
            if self._wakeup_timer is not None:
                self._wakeup_timer.cancel()
            self._wakeup_step = earliest
            self._wakeup_timer = self._loop.call_at(
                earliest * clock.TIMER_STEP_S, self._wake, context=Context()
            )

    def _wake(self) -> None:
        """Wake the task if a lease is due, or start it if it is not running."""
        self._wakeup_step = math.inf
        # Checking here reports a lease that expired while the event loop was blocked one iteration
        # earlier than the task could.
        if not self._check_due_leases():
            self._set_wakeup_timer()
        elif self._task is None or self._task.done() or self._task.cancelling():
            self._task = self._create_task(self._run(), "aiodlock watchdog")
            # If it is cancelled from outside, the timer replaces it when the next lease is due.
            # Replacing it at once would defeat shutdown code that cancels tasks until none is left.
            self._task.add_done_callback(lambda _: self._set_wakeup_timer())
        else:
            self._wakeup.set()

    def _cancel_if_idle(self) -> asyncio.Task[None] | None:
        if self._unscheduled or self._scheduled or self._in_flight:
            return None
        task, self._task = self._task, None
        if task is None or self._loop.is_closed():
            return None
        if not task.cancelling():  # A second cancellation would interrupt its wait for children.
            task.cancel()
        return task

    def _create_task(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._loop.create_task(work, name=name, context=Context())
        self._all_tasks.add(task)
        task.add_done_callback(self._all_tasks.discard)
        return task

    # The schedule

    def _schedule_pending(self) -> None:
        pending, self._unscheduled, self._scheduling_timer = self._unscheduled, {}, None
        for controller in pending:
            self._schedule_extension(controller, age=_SCHEDULING_DELAY_S)

    def _schedule_extension(self, controller: LeaseController, age: float = 0.0) -> None:
        """Schedule a lease for a third of the time that it had left `age` seconds ago."""
        delay = clock.compute_extension_delay(controller.remaining + age, random.random()) - age
        self._schedule(controller, clock.compute_due_step(self._loop.time(), delay))

    def _schedule_retry(self, controller: LeaseController) -> None:
        """Back off exponentially, but leave time for more attempts before the deadline."""
        failures = self._failures[controller] = self._failures.get(controller, 0) + 1
        backoff = clock.compute_backoff(failures, initial_s=_RETRY_FIRST_S, max_s=_RETRY_MAX_S)
        step = clock.compute_due_step(self._loop.time(), min(backoff, controller.remaining / 4))
        self._schedule(controller, max(step, self._current_step() + 1))
        self._watch_deadline(controller)
        controller.mark_at_risk()

    def _schedule(self, controller: LeaseController, step: int) -> None:
        controller.due_step = step
        self._scheduled.setdefault(step, {})[controller] = None
        if step < self._wakeup_step:
            self._set_wakeup_timer(step)

    def _unschedule(self, controller: LeaseController) -> None:
        step, controller.due_step = controller.due_step, None
        if step is not None:
            del self._scheduled[step][controller]
            if not self._scheduled[step]:
                del self._scheduled[step]

    def _current_step(self) -> int:
        return round(self._loop.time() / clock.TIMER_STEP_S)  # A timer may fire slightly early.

    # Deadlines

    def _check_due_leases(self) -> list[LeaseController]:
        """Report the due leases that have expired, and return the others."""
        now = self._current_step()
        steps = sorted(step for step in self._scheduled if step <= now)
        # Iterate over a copy, because reporting a loss removes leases from the schedule.
        due = [controller for step in steps for controller in self._scheduled[step]]
        for controller in due:
            try:
                controller.expire_if_overdue()
            except Exception as error:  # One failure must not affect the other leases.
                message = f"Failed to report the loss of the lease on {controller.name!r}"
                self._loop.call_exception_handler({"message": message, "exception": error})
        return [controller for controller in due if controller.due_step is not None]

    def _watch_deadline(self, controller: LeaseController) -> None:
        """Report the lease as lost at its deadline, which may move in the meantime."""
        self._cancel_deadline_timer(controller)
        if controller.expire_if_overdue():
            self._deadline_timers[controller] = self._loop.call_later(
                controller.remaining, self._watch_deadline, controller, context=Context()
            )

    def _cancel_deadline_timer(self, controller: LeaseController) -> None:
        if (timer := self._deadline_timers.pop(controller, None)) is not None:
            timer.cancel()

    def _clear_failures(self, controller: LeaseController) -> None:
        self._failures.pop(controller, None)
        self._cancel_deadline_timer(controller)
