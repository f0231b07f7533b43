"""Keeps a dependency's `async with` block effective if the handler runs in a task of its own.

A custom `APIRoute` can do that. FastAPI then enters the dependencies in that task, which has ended
by the time the response is sent. A lost lease would have no task to cancel.
"""

import asyncio
import weakref
from typing import Any

from starlette.types import Scope

from .._core.holding.controller import LeaseController
from ._compat import run_after_handler


class HandlerBlocks:
    """The blocks that other tasks enter for one request. Create it in the request's task."""

    def __init__(self, scope: Scope) -> None:
        self._scope: Scope | None = scope
        self._task = asyncio.current_task()
        # A block needs its task to tell a loss from another cancellation, so keep the task alive.
        self._tasks: weakref.WeakKeyDictionary[LeaseController, Any] | None = None

    def add(self, controller: LeaseController) -> None:
        """Note that the current task has entered a block."""
        task = asyncio.current_task()
        if self._scope is None or self._task is None or task is self._task:
            return
        if controller.loop is not self._task.get_loop():
            return  # A thread has inherited the request's context variables.
        if self._tasks is None:
            self._tasks = weakref.WeakKeyDictionary()
            run_after_handler(self._scope, self._take_over)
        self._tasks[controller] = task

    def close(self) -> None:
        """Forget the request, because a task that it started can keep this object for long."""
        self._scope = None
        self._task = None
        self._tasks = None

    def _take_over(self, error_class: type[BaseException] | None, *_: object) -> None:
        """Move the blocks of finished tasks to this one, and report a loss that they missed."""
        if error_class is not None or self._tasks is None:
            return
        controllers = [each for each, task in self._tasks.items() if task.done() and each.scopes]
        for controller in controllers:
            for block in controller.scopes:
                if block.task is None or block.task.done():
                    block.move_to_current_task()
        for controller in controllers:
            if controller.cancel_on_loss and controller.lost_reason is not None:
                raise controller.make_lost_error()
