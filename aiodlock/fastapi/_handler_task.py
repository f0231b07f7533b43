"""Keeps a dependency's `async with` block effective if the handler runs in a task of its own.

A custom `APIRoute` can do that. FastAPI then enters the dependencies in that task, which has ended
by the time the response is sent. A lost lease would have no task to cancel.
"""

import asyncio
from functools import partial

from starlette.types import Scope

from .._core.holding.controller import LeaseController
from .._core.holding.scope import LeaseScope
from ._compat import is_entering_dependency, run_after_handler


class HandlerBlocks:
    """Moves the blocks of a request's dependencies to the task that sends the response.

    Attributes:
        was_any_entered: Whether the request has entered any block, in any task or thread.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope: Scope | None = scope
        self._task = asyncio.current_task()
        self.was_any_entered = False

    def on_entered(self, controller: LeaseController) -> None:
        """Handle a block that the request, or a task that it has started, has just entered."""
        self.was_any_entered = True
        if self._scope is None or asyncio.current_task() is self._task:
            return
        if is_entering_dependency(self._scope):
            run_after_handler(self._scope, partial(_take_over, controller, controller.scopes[-1]))

    def close(self) -> None:
        """Forget the request, because a task that it started can keep this object for long."""
        self._scope = None
        self._task = None


def _take_over(
    controller: LeaseController, block: LeaseScope, error_class: type | None, *_: object
) -> None:
    """Move an open block to the current task, and report a loss that it has missed."""
    if error_class is not None or block not in controller.scopes:
        return
    block.move_to_current_task()
    if controller.cancel_on_loss and controller.lost_reason is not None:
        raise controller.make_lost_error()
