"""Loading and refreshing one member's copy of the item list.

The quotas add up only if all members divide the same list. A member that finds a change therefore
announces it by briefly holding the read lock `PartitionGroup.change_signal`. The other members
poll that lock every second, and then reload their own lists. The list itself is never sent to the
backend.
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

# How often to poll the change signal.
_CHANGE_POLL_INTERVAL_S: Final = 1.0
# The time limit for a reload, unless `refresh_interval` is longer. The first load has no limit.
_LOAD_TIMEOUT_S: Final = 30.0


class ItemSource:
    """Keeps `locks` up to date, and calls `on_change` when any member's item list changes."""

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
        """Load the item list.

        The user's function runs in its own task, because it may swallow or raise `CancelledError`.
        """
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
        """Reload the list every `refresh_interval`, and whenever `reload_requested` is set."""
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
            # Do not announce a change found by a requested reload, or a frequently changing list
            # would be reloaded every second. A shorter list is the exception: members with the
            # longer list would have no capacity for the items that this member gives up.
            if self.locks is not previous_locks and (
                not was_requested or len(self.locks) < len(previous_locks)
            ):
                self._announcement_requested.set()

    async def announce_changes(self) -> None:
        """Hold the change signal after each change, long enough for every member to see it.

        If that fails, the other members still reload after `refresh_interval`.
        """
        while await self._announcement_requested.wait():
            self._announcement_requested.clear()
            with contextlib.suppress(LockError):
                async with self._group.change_signal:
                    await asyncio.sleep(2 * _CHANGE_POLL_INTERVAL_S)

    async def poll_for_changes(self) -> None:
        """Poll the change signal, and request one reload for each new announcement."""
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
    """Wait up to `timeout` seconds for `event`, clear it, and return whether it was set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()
    was_set = event.is_set()
    event.clear()
    return was_set
