"""Whose token is whose, where several tasks share one lock object."""

from __future__ import annotations

import asyncio
import weakref
from types import SimpleNamespace
from typing import Any

from .._core.tasks import get_current_task_or_none

OwnerTask = asyncio.Task[Any] | None


class TaskLocalTokens(SimpleNamespace):
    """What `lock.local` is: a token for each task.

    A task that never acquired through this object sees the newest token, as all do in redis-py:
    one task may acquire, and another release. Bound: one entry for each living task.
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
        """Code that carries a token from one process to another writes it here."""
        if token is not None:
            self.on_acquired(get_current_task_or_none(), token)
        elif (old := self.token) is not None:
            self.discard(old)

    def on_acquired(self, owner: OwnerTask, token: bytes) -> None:
        """*owner* has acquired with *token*."""
        self._latest_token = token
        if owner is not None:
            self._token_by_task[owner] = token

    def on_not_acquired(self, owner: OwnerTask) -> None:
        """*owner* has not got it; from now on another's token is none of its business."""
        if owner is not None:
            self._token_by_task.setdefault(owner, None)

    def discard(self, token: bytes) -> None:
        """*token* holds nothing any more."""
        for task, task_token in list(self._token_by_task.items()):
            if task_token == token:
                self._token_by_task[task] = None
        if self._latest_token == token:
            self._latest_token = None


class SharedToken(SimpleNamespace):
    """One token for all, as in redis-py: `thread_local=False` asks for it."""

    def __init__(self) -> None:
        self.token: bytes | None = None

    def on_acquired(self, owner: OwnerTask, token: bytes) -> None:
        self.token = token

    def on_not_acquired(self, owner: OwnerTask) -> None:
        """Who has it has it."""

    def discard(self, token: bytes) -> None:
        if self.token == token:
            self.token = None
