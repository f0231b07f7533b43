"""One run of an operation in a child task, with cancellations at chosen steps.

A step is one iteration of the event loop. The two tasks have this shape:

    parent:  AnyIO scope > asyncio.timeout() > await the child, and go on to the next item
    child:   AnyIO scope > asyncio.timeout() > the operation
"""

import asyncio
import contextlib
from enum import StrEnum

import anyio
import pytest

from tests.sweep.world import WORK_S

HORIZON_S = 4.5  # An operation that is still running by then, such as a job, has no more steps.
STOP_S = 30  # How long a cancelled parent may take to stop.
SPINNING_STEPS = 100  # This long after the last cancellation, each step advances the clock.


class Source(StrEnum):
    """Where a cancellation comes from."""

    CANCEL = "cancel"  # `Task.cancel()` on the parent.
    TIMEOUT = "timeout"
    SCOPE = "scope"
    CHILD_TIMEOUT = "child's timeout"
    CHILD_SCOPE = "child's scope"

    @property
    def stops_parent(self):
        return self not in (Source.CHILD_TIMEOUT, Source.CHILD_SCOPE)


class Fault(StrEnum):
    IGNORED = "the parent went on to its next item"
    STILL_RUNNING = "the parent did not stop"
    STRAY = "a cancellation outlived its timeout or scope"
    ERROR_HIDDEN = "the user's error was neither logged nor part of the traceback"
    LOCK_LEFT = "a lock or a waiter was left on the server"
    TASK_LEFT = "a task was left running"


class Run:
    """Runs `operation()` once. `plan` maps each chosen step to the `Source` that cancels there.

    Attributes:
        step: The number of steps so far.
        sent: The source of each cancellation so far. The run can end before its plan does.
        raised: The exception that ended the operation, if any.
        faults: What went wrong.
        has_scope_hit_a_timeout: Whether the parent's scope was cancelled in the same step in which
            a timeout inside the operation fired.
    """

    def __init__(self, operation, plan):
        self.step = 0
        self.sent = []
        self.raised = None
        self.faults = set()
        self.has_scope_hit_a_timeout = False
        self._operation = operation
        self._plan = plan
        self._loop = asyncio.get_running_loop()
        self._horizon = self._loop.time() + HORIZON_S
        self._triggers = {}
        self._child = None
        self._earlier_cancel_count = 0  # The child's count in the previous step.

    async def execute(self):
        parent = asyncio.create_task(self._run_parent())
        with self._watch_steps():
            await asyncio.wait([parent], timeout=HORIZON_S)
            if self.sent:
                await asyncio.wait([parent], timeout=STOP_S)
                self._check_outcome(parent)
            while not parent.done():
                parent.cancel()
                await asyncio.wait([parent], timeout=1)

    def _check_outcome(self, parent):
        if not parent.done():
            self.faults.add(Fault.STILL_RUNNING)
        elif parent.cancelled() and Source.CANCEL not in self.sent:
            self.faults.add(Fault.STRAY)

    # The two tasks.

    async def _run_parent(self):
        self._triggers[Source.CANCEL] = asyncio.current_task().cancel
        async with self._limit(Source.SCOPE, Source.TIMEOUT):
            self._child = asyncio.create_task(self._run_child())
            with contextlib.suppress(Exception):
                await self._child
            await asyncio.sleep(WORK_S)  # The next item.
            if any(source.stops_parent for source in self.sent):
                self.faults.add(Fault.IGNORED)
        await asyncio.sleep(WORK_S)  # A stray cancellation would arrive here.

    async def _run_child(self):
        async with self._limit(Source.CHILD_SCOPE, Source.CHILD_TIMEOUT):
            await self._operation()
        if not any(source.stops_parent for source in self._plan.values()):
            await asyncio.sleep(WORK_S)
            if asyncio.current_task().cancelling():
                self.faults.add(Fault.STRAY)

    @contextlib.asynccontextmanager
    async def _limit(self, scope_source, timeout_source):
        """Enter an AnyIO scope and a timeout, which expire only if the plan triggers them."""
        with contextlib.suppress(TimeoutError), anyio.CancelScope() as scope:
            async with asyncio.timeout(None) as timeout:
                self._triggers[scope_source] = scope.cancel
                self._triggers[timeout_source] = lambda: timeout.reschedule(0)
                try:
                    yield
                except BaseException as error:
                    self.raised = self.raised or error
                    raise
                finally:
                    self._triggers[timeout_source] = lambda: None

    # The steps.

    @contextlib.contextmanager
    def _watch_steps(self):
        """Call `_take_step` in each iteration of the virtual loop, before its clock advances."""
        advance_clock = self._loop._selector.select

        def select(timeout):
            has_cancelled = self._take_step()
            return advance_clock(0 if has_cancelled else timeout)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._loop._selector, "select", select)
            yield

    def _take_step(self):
        """Count a step of the operation, and return whether the plan has cancelled it there."""
        has_started = Source.CHILD_SCOPE in self._triggers
        if not has_started or self._child.done():
            return False
        if not self.sent and self._loop.time() > self._horizon:
            return False
        self.step += 1
        source = self._plan.get(self.step)
        if source is not None:
            self._cancel(source)
        self._earlier_cancel_count = self._child.cancelling()
        if self.sent and self.step > max(self._plan) + SPINNING_STEPS:
            self._loop.block(WORK_S)  # A cancelled AnyIO scope keeps the loop spinning.
        return source is not None

    def _cancel(self, source):
        if source is Source.SCOPE and self._child.cancelling() > self._earlier_cancel_count:
            self.has_scope_hit_a_timeout = True
        self.sent.append(source)
        self._triggers[source]()
