"""Token storage for a lock object that several tasks share."""

from __future__ import annotations

import asyncio
import weakref
from types import SimpleNamespace
from typing import Any

from .._core.tasks import get_current_task_or_none

OwnerTask = asyncio.Task[Any] | None


class TaskLocalTokens(SimpleNamespace):
    """The value of `lock.local` that stores a separate token for each live task.

    A task that has never acquired through this object sees the most recent token. As in redis-py,
    one task can therefore acquire the lock and another can release it.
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
        """Set the current task's token, for example to one received from another process."""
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
        """Record a failed attempt, so that `owner` no longer sees the tokens of other tasks."""
        if owner is not None:
            self._token_by_task.setdefault(owner, None)

    def discard(self, token: bytes) -> None:
        """Forget a token that no longer holds the lock."""
        for task, task_token in list(self._token_by_task.items()):
            if task_token == token:
                self._token_by_task[task] = None
        if self._latest_token == token:
            self._latest_token = None


class SharedToken(SimpleNamespace):
    """The value of `lock.local` for `thread_local=False`: one token for all tasks."""

    def __init__(self) -> None:
        self.token: bytes | None = None

    def on_acquired(self, owner: OwnerTask, token: bytes) -> None:
        self.token = token

    def on_not_acquired(self, owner: OwnerTask) -> None:
        """Keep the token, because it may belong to another task that holds the lock."""

    def discard(self, token: bytes) -> None:
        if self.token == token:
            self.token = None
