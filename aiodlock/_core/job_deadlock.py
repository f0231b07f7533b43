"""Detects a job's function, or a partitioner's, that asks for the lock under which it runs.

Only the function's own task is checked, and the threads that it awaits with `run_in_thread`. The
function may not be waiting for a task that it has started, such as a shared worker.
"""

from __future__ import annotations

import weakref
from contextvars import Context, ContextVar, copy_context
from typing import Final

from . import tokens
from .controller import LeaseController
from .tasks import blocking_caller, get_current_owner

_task_leases: Final[weakref.WeakKeyDictionary[object, LeaseController]] = (
    weakref.WeakKeyDictionary()
)
_thread_lease: Final[ContextVar[LeaseController | None]] = ContextVar(
    "aiodlock job lease", default=None
)


def register_job_task(controller: LeaseController) -> None:
    """Record that the current task runs a job's function under this lease."""
    _task_leases[get_current_owner()] = controller


def copy_context_for_thread() -> Context:
    """Return a copy of the current context, for a thread that the current task waits for."""
    context = copy_context()
    context.run(_thread_lease.set, _get_job_lease())
    return context


def check_job_deadlock(current_value: str) -> None:
    """Raise `RuntimeError` if the lock's holder is the job that runs the caller.

    A timeout or a try-lock is no exception, because it would fail in every run.
    """
    controller = _get_job_lease()
    if controller is None or not controller.is_held:
        return
    if tokens.is_owned_by(current_value, controller.token):
        raise RuntimeError(
            "Deadlock: the job or partitioner that runs this code already holds lock "
            f"{controller.name!r}. Give the inner lock another name, or remove it."
        )


def _get_job_lease() -> LeaseController | None:
    if blocking_caller.get() is not None:
        return _thread_lease.get()
    task = get_current_owner()
    return None if task is None else _task_leases.get(task)
