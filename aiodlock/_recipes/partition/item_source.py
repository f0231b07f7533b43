"""The user's list of names, as one member knows it.

How to think about it: the shares add up only if all members divide the same list. So a member that
finds a change rings a bell: for a moment it is a reader of `PartitionGroup.change_signal`. The others look at the
bell each second, and then read their own list. The names themselves never go through the store.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final, TypeAlias

from ..._core.errors import LockError
from ..._core.lock import Lock
from ..._core.tasks import wait_shielded
from .group import PartitionGroup

_log = logging.getLogger("aiodlock")

ItemProvider: TypeAlias = Callable[[], Awaitable[Iterable[str]]] | Collection[str]

# Between two looks at the bell.
_CHANGE_POLL_INTERVAL_S: Final = 1.0
# How long a later list may take, unless `refresh_interval` is longer.
_LOAD_TIMEOUT_S: Final = 30.0


class ItemSource:
    """Keeps `locks` up to date; calls *on_change* when this list has changed, or another's."""

    def __init__(
        self,
        group: PartitionGroup,
        provider: ItemProvider,
        refresh_interval: float,
        on_change: Callable[[], None],
    ) -> None:
        self._group = group
        self._provider = provider
        self.refresh_interval = refresh_interval
        self._on_change = on_change
        self.locks: dict[str, Lock] = {}
        self.reload_requested = asyncio.Event()
        self._announcement_requested = asyncio.Event()

    async def load(self) -> None:
        """In a task of its own: the user's function may swallow a cancel, or make one."""
        load_task = asyncio.create_task(
            self._fetch_items(), name=f"aiodlock partition loader {self._group.name!r}"
        )
        try:
            await asyncio.shield(load_task)
        finally:
            if load_task.cancel() and (
                cancelled := await wait_shielded(load_task, timeout=math.inf)
            ):
                raise cancelled
        if load_task.result().keys() != self.locks.keys():
            self.locks = load_task.result()
            self._on_change()

    async def _fetch_items(self) -> dict[str, Lock]:
        provider = self._provider
        return self._group.make_item_locks(
            provider if isinstance(provider, Collection) else await provider()
        )

    async def reload_periodically(self) -> None:
        """After each `refresh_interval`, and at `reload_requested`."""
        name, task = self._group.name, asyncio.current_task()
        assert task is not None
        while True:
            previous_locks, was_requested = (
                self.locks,
                await wait_and_clear(self.reload_requested, self.refresh_interval),
            )
            try:
                async with asyncio.timeout(max(_LOAD_TIMEOUT_S, self.refresh_interval)):
                    await self.load()
            except (Exception, asyncio.CancelledError) as error:
                if task.cancelling():
                    raise asyncio.CancelledError from error
                _log.warning(
                    "Partitioner %r could not reload its names; keeping the previous list: %r",
                    name,
                    error,
                    exc_info=error,
                    extra={"lock_name": name},
                )
            # If each ring led to the next, a busy list would be read each second. But a shorter one
            # cannot wait: who has the longer one has no room for the names that we give up.
            if self.locks is not previous_locks and (
                not was_requested or len(self.locks) < len(previous_locks)
            ):
                self._announcement_requested.set()

    async def announce_changes(self) -> None:
        """Each time for so long that all have looked. If it fails, they read after `refresh_interval`."""
        while await self._announcement_requested.wait():
            self._announcement_requested.clear()
            with contextlib.suppress(LockError):
                async with self._group.change_signal:
                    await asyncio.sleep(2 * _CHANGE_POLL_INTERVAL_S)

    async def poll_for_changes(self) -> None:
        """Each ring counts once."""
        announcers: set[str] = set()
        while True:
            await asyncio.sleep(_CHANGE_POLL_INTERVAL_S)
            with contextlib.suppress(LockError):
                previous_announcers, announcers = (
                    announcers,
                    await self._group.fetch_change_announcers(),
                )
                if announcers - previous_announcers:
                    self.reload_requested.set()
                    self._on_change()


async def wait_and_clear(event: asyncio.Event, timeout: float) -> bool:
    """Whether *event* came within that time; it is cleared."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()
    was_set = event.is_set()
    event.clear()
    return was_set
