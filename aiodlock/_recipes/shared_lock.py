"""The locks that several may hold: readers, a writer, a semaphore."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from .._core import tokens
from .._core.backend import Acquisition
from .._core.controller import LeaseController
from .._core.lock import Lock
from .._core.options import ResolvedOptions
from .._core.policy import LockPolicy
from .._core.runtime import ClientRuntime
from .._core.tasks import get_current_task_or_none
from .._core.tokens import Access

_MAX_PERMITS: Final = 1_000_000_000


# How a task is told that it would wait for itself: what it holds, what it asks for.
_SELF_DEADLOCK_HINTS: Final[dict[tuple[Access | None, Access | None], str]] = {
    ("reading", "writing"): (
        "a read lock cannot be upgraded, because two upgrading readers would deadlock; "
        "release it first, or start with the write lock and call downgrade()"
    ),
    ("writing", "reading"): "use await lease.downgrade() to get a read lock",
    ("reading", "reading"): "a writer is queued in between; acquire the read lock only once",
    ("writing", "writing"): "acquire the lock only once",
    ("permit", "permit"): "it holds all the permits; release one first",
}


class SharedLockPolicy(LockPolicy):
    """Several holders, as the tail of their owner tokens says."""

    def __init__(self, token_suffix: str) -> None:
        self.token_suffix = token_suffix

    def check_self_deadlock(
        self,
        acquisition: Acquisition,
        current_value: str,
        controllers: Sequence[LeaseController],
        *,
        waits_indefinitely: bool,
    ) -> None:
        task = get_current_task_or_none()
        controllers = [
            controller
            for controller in controllers
            if controller.task is task is not None and controller.is_held_indefinitely
        ]
        owner_tokens = [acquisition.token, *(controller.token for controller in controllers)]
        if not controllers or len(controllers) < min(map(tokens.parse_limit, owner_tokens)):
            return
        access = controllers[0].access
        hint = _SELF_DEADLOCK_HINTS.get(
            (access, tokens.parse_access(acquisition.token)), "acquire the lock only once"
        )
        raise RuntimeError(
            f"This task already holds lock {acquisition.name!r} ({access}) and would wait for "
            f"itself: {hint}"
        )


READ_POLICY: Final = SharedLockPolicy(tokens.READ_SUFFIX)
WRITE_POLICY: Final = SharedLockPolicy(tokens.WRITE_SUFFIX)


class ReadLock(Lock):
    """Shares a name with other readers, never with a writer. Made by `LockClient.reader`.

    Readers and writers stand in one queue, so that neither keeps the other out for ever: who asks
    to read while a writer waits stands behind it. It is used as `Lock` is.
    """


class WriteLock(Lock):
    """Has a name alone, among readers and writers. Made by `LockClient.writer`.

    `await lease.downgrade()` makes a reader of it. It is used as `Lock` is.
    """


class Semaphore(Lock):
    """At most *permits* hold the name at once. Made by `LockClient.semaphore`.

    Each lease is one permit, with its own ttl: a crashed holder's comes back when that is over. Who
    asks with another number of permits shares the name all the same: nobody enters where more would
    be inside than the smallest number that anybody inside, or entering, allows. It is used as
    `Lock` is.
    """

    def __init__(
        self,
        get_runtime: Callable[[], ClientRuntime],
        name: str,
        options: ResolvedOptions,
        permits: int,
    ) -> None:
        policy = SharedLockPolicy(tokens.format_semaphore_suffix(permits))
        super().__init__(get_runtime, name, options, policy)
        self._permits = permits

    @property
    def permits(self) -> int:
        """How many may hold it at once, as far as this one is concerned."""
        return self._permits


def validate_permits(permits: object) -> int:
    """*permits* if there may be so many."""
    requirement = f"permits must be an int from 1 to {_MAX_PERMITS}"
    if not isinstance(permits, int) or isinstance(permits, bool):
        raise TypeError(f"{requirement}; got {permits!r}")
    if not 1 <= permits <= _MAX_PERMITS:
        raise ValueError(f"{requirement}; got {permits!r}")
    return int(permits)
