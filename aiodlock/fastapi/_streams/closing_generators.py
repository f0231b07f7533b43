"""Keeps a request's locks while the async generators of its interrupted stream clean up.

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

from ..._core.base.logs import logger
from ..._core.base.tasks import wait_shielded
from ..._core.holding.lease import Lease
from ..._core.holding.scope import CLEANUP_GRACE_S
from ..._core.options import Backoff, compute_delay

_POLL_BACKOFF: Final = Backoff(initial=0.005, factor=1.2, maximum=0.1, jitter=0)
_SLOW_CLEANUP: Final = (
    "The generator of an interrupted stream is still cleaning up after %g s, so it continues "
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

    async def wait(self, leases: Iterable[Lease]) -> None:
        """If one of `leases` is held, wait up to 5 s for the cleanup, even if cancelled."""
        held_lease = next((lease for lease in leases if lease.is_held), None)
        if held_lease is None or not self._is_any_open():
            return
        polling = asyncio.create_task(self._poll(held_lease.name), name="aiodlock stream cleanup")
        if cancellation := await wait_shielded(polling, timeout=math.inf):
            raise cancellation

    async def _poll(self, lock_name: str) -> None:
        with anyio.move_on_after(CLEANUP_GRACE_S):
            for attempt in itertools.count():  # There is no event to wait for.
                if not self._is_any_open():
                    return
                await asyncio.sleep(compute_delay(_POLL_BACKOFF, attempt))
        logger.warning(_SLOW_CLEANUP, CLEANUP_GRACE_S, lock_name, extra={"lock_name": lock_name})

    def _is_any_open(self) -> bool:
        return any(generator.ag_frame is not None for generator in self._generators or ())


@dataclass(frozen=True)
class _ObservingHook:
    loop_hook: Callable[[AsyncGenerator[Any, Any]], None]

    def __call__(self, generator: AsyncGenerator[Any, Any]) -> None:
        if observer := _observer.get(None):
            observer.add(generator)
        self.loop_hook(generator)
