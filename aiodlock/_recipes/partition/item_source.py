"""The user's list of names, as one member knows it.

How to think about it: the shares add up only if all members divide the same list. So a member that
finds a change rings a bell: for a moment it is a reader of `Group.bell`. The others look at the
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
from ..._core.tasks import outlast
from .group import Group

_log = logging.getLogger("aiodlock")

Names: TypeAlias = Callable[[], Awaitable[Iterable[str]]] | Collection[str]

# Between two looks at the bell.
_LISTEN_S: Final = 1.0
# How long a later list may take, unless `refresh` is longer.
_LIST_S: Final = 30.0


class Listing:
    """Keeps `locks` up to date; calls *on_change* when this list has changed, or another's."""

    def __init__(
        self, group: Group, source: Names, refresh: float, on_change: Callable[[], None]
    ) -> None:
        self._group = group
        self._source = source
        self.refresh = refresh
        self._on_change = on_change
        self.locks: dict[str, Lock] = {}
        self.read_now = asyncio.Event()
        self._ring_now = asyncio.Event()

    async def read(self) -> None:
        """In a task of its own: the user's function may swallow a cancel, or make one."""
        reading = asyncio.create_task(self._ask(), name=f"aiodlock listing {self._group.name!r}")
        try:
            await asyncio.shield(reading)
        finally:
            if reading.cancel() and (cancelled := await outlast(reading, within=math.inf)):
                raise cancelled
        if reading.result().keys() != self.locks.keys():
            self.locks = reading.result()
            self._on_change()

    async def _ask(self) -> dict[str, Lock]:
        source = self._source
        return self._group.locks(source if isinstance(source, Collection) else await source())

    async def keep_reading(self) -> None:
        """After each `refresh`, and at `read_now`."""
        name, task = self._group.name, asyncio.current_task()
        assert task is not None
        while True:
            before, all_read = self.locks, await wait(self.read_now, self.refresh)
            try:
                async with asyncio.timeout(max(_LIST_S, self.refresh)):
                    await self.read()
            except (Exception, asyncio.CancelledError) as error:
                if task.cancelling():
                    raise asyncio.CancelledError from error
                _log.warning(
                    "the names of %r could not be listed, so the old list stays: %r",
                    name,
                    error,
                    exc_info=error,
                    extra={"lock_name": name},
                )
            # If each ring led to the next, a busy list would be read each second. But a shorter one
            # cannot wait: who has the longer one has no room for the names that we give up.
            if self.locks is not before and (not all_read or len(self.locks) < len(before)):
                self._ring_now.set()

    async def keep_ringing(self) -> None:
        """Each time for so long that all have looked. If it fails, they read after `refresh`."""
        while await self._ring_now.wait():
            self._ring_now.clear()
            with contextlib.suppress(LockError):
                async with self._group.bell:
                    await asyncio.sleep(2 * _LISTEN_S)

    async def keep_listening(self) -> None:
        """Each ring counts once."""
        heard: set[str] = set()
        while True:
            await asyncio.sleep(_LISTEN_S)
            with contextlib.suppress(LockError):
                before, heard = heard, await self._group.rings()
                if heard - before:
                    self.read_now.set()
                    self._on_change()


async def wait(event: asyncio.Event, seconds: float) -> bool:
    """Whether *event* came within that time; it is cleared."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    has_come = event.is_set()
    event.clear()
    return has_come
