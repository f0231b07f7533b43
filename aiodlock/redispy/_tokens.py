"""Classes that store a lock's owner token, either one per task or one per lock object."""

from __future__ import annotations

import asyncio
import weakref
from types import SimpleNamespace
from typing import Any

from .._core.tasks import get_current_task_or_none

OwnerTask = asyncio.Task[Any] | None


class TaskLocalTokenStore(SimpleNamespace):
    """Stores a separate lock token for each task. Used as `lock.local` by default.

    A task that has never tried to acquire this lock object has no token of its own. It gets the
    most recently stored token instead, regardless of which task stored it. This lets one task
    acquire the lock and another task release it, as in redis-py.
    """

    def __init__(self) -> None:
        self._token_by_task: weakref.WeakKeyDictionary[asyncio.Task[Any], bytes | None] = (
            weakref.WeakKeyDictionary()
        )
        self._latest_token: bytes | None = None

    @property
    def token(self) -> bytes | None:
        task = get_current_task_or_none()
        return (
            self._latest_token
            if task is None
            else self._token_by_task.get(task, self._latest_token)
        )

    @token.setter
    def token(self, token: bytes | None) -> None:
        """Set the current task's token, for example to a token received from another process."""
        if token is not None:
            self.on_acquired(get_current_task_or_none(), token)
        elif (old := self.token) is not None:
            self.discard(old)

    def on_acquired(self, owner: OwnerTask, token: bytes) -> None:
        """Record that `owner` acquired the lock with `token`."""
        self._latest_token = token
        if owner is not None:
            self._token_by_task[owner] = token

    def on_not_acquired(self, owner: OwnerTask) -> None:
        """Record that the task `owner` failed to acquire the lock.

        By default, a task without its own token uses the most recently stored token. Disable this
        fallback for `owner`, so that it cannot release someone else's lock by mistake.
        """
        if owner is not None:
            self._token_by_task.setdefault(owner, None)

    def discard(self, token: bytes) -> None:
        """Forget a token after its lock has been released or lost."""
        for task, task_token in list(self._token_by_task.items()):
            if task_token == token:
                self._token_by_task[task] = None
        if self._latest_token == token:
            self._latest_token = None


class SharedTokenStore(SimpleNamespace):
    """Stores one lock token for all tasks. Used as `lock.local` if `thread_local` is False."""

    def __init__(self) -> None:
        self.token: bytes | None = None

    def on_acquired(self, owner: OwnerTask, token: bytes) -> None:
        self.token = token

    def on_not_acquired(self, owner: OwnerTask) -> None:
        """Do nothing, because the stored token may belong to another task that holds the lock."""

    def discard(self, token: bytes) -> None:
        if self.token == token:
            self.token = None
