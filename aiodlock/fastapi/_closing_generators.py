"""Keeps a request's locks while the async generators that it has abandoned clean up.

Python passes an abandoned async generator to a hook of the event loop (PEP 525). The loop closes it
in a new task, which it does not expose. This module observes that hook, and changes nothing.
"""

import asyncio
import itertools
import math
import sys
import weakref
from collections.abc import AsyncGenerator, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

import anyio

from .._core.base.logs import logger
from .._core.base.tasks import wait_shielded
from .._core.holding.lease import Lease
from .._core.holding.scope import CLEANUP_GRACE_S

_IMMEDIATE_POLLS: Final = 10  # A cleanup without I/O takes only a few iterations of the event loop.
_POLL_INTERVAL_S: Final = 0.005
_SLOW_CLEANUP: Final = (
    "A generator that a request has abandoned is still cleaning up after %g s, so it continues "
    "without lock %r. Move slow work to a task that a dependency waits for."
)

_observer: Final[ContextVar[ClosingGenerators]] = ContextVar("aiodlock closing generators")


class ClosingGenerators:
    """The async generators that one request has abandoned."""

    def __init__(self) -> None:
        self._generators: weakref.WeakSet[Any] | None = None

    def observe_current_task(self) -> None:
        """Note the generators that this task abandons from now on, or any task that it starts.

        That includes the tasks that close them, and so the generators that those were reading.
        """
        _observer.set(self)
        hook = sys.get_asyncgen_hooks().finalizer  # An event loop sets it whenever it starts.
        if hook is not None and not isinstance(hook, _ObservingHook):
            sys.set_asyncgen_hooks(finalizer=_ObservingHook(hook))

    def add(self, generator: AsyncGenerator[Any, Any]) -> None:
        if self._generators is None:
            self._generators = weakref.WeakSet()
        self._generators.add(generator)

    @property
    def is_any_open(self) -> bool:
        """Whether one of the generators has not finished its cleanup."""
        if self._generators is None:
            return False
        return any(generator.ag_frame is not None for generator in self._generators)

    async def wait(self, leases: Iterable[Lease]) -> None:
        """Wait up to 5 s for the cleanup, even if cancelled. Warn if it outlasts a lease."""
        polling = asyncio.create_task(self._poll(), name="aiodlock generator cleanup")
        cancellation = await wait_shielded(polling, timeout=math.inf)
        for lease in leases:
            if lease.is_held and self.is_any_open:
                fields = {"lock_name": lease.name}
                logger.warning(_SLOW_CLEANUP, CLEANUP_GRACE_S, lease.name, extra=fields)
        if cancellation is not None:
            raise cancellation

    async def _poll(self) -> None:
        delays = itertools.chain([0] * _IMMEDIATE_POLLS, itertools.repeat(_POLL_INTERVAL_S))
        with anyio.move_on_after(CLEANUP_GRACE_S):
            while self.is_any_open:  # noqa: ASYNC110 - there is no event for it
                await asyncio.sleep(next(delays))


@dataclass(frozen=True)
class _ObservingHook:
    loop_hook: Callable[[AsyncGenerator[Any, Any]], None]

    def __call__(self, generator: AsyncGenerator[Any, Any]) -> None:
        if observer := _observer.get(None):
            observer.add(generator)
        self.loop_hook(generator)
