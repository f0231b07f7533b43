"""What a client has while it is bound to one event loop."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from . import tokens as names
from .acquire import QueuedWait, RetryingWait, Silence, Waiting, closed_error
from .backend import Acquisition, NoAnswer, Opener, Store
from .controller import Hold, go_on_releasing
from .errors import LostReason
from .lease import Lease
from .observed import Audience
from .options import Options
from .policy import Kind
from .tasks import Background, running_loop
from .watchdog import Watchdog

_log = logging.getLogger("aiodlock")

# How long a closing client waits for the blocks that hold its leases.
BLOCKS_S: Final = 5.0


class Session:
    """The store of one loop, who waits on it, and who holds."""

    def __init__(self, store: Store, holder: str, audience: Audience, opener: Opener) -> None:
        self.store = store
        self.lacks = opener.lacks
        self.loop = asyncio.get_running_loop()
        self.is_closing = False
        self.background = Background()
        self._watchdog = Watchdog(store)
        self._holder = holder
        self._audience = audience
        self.silence = Silence(opener.address)
        self._waiting = QueuedWait if store.has_queue else RetryingWait
        self._secret_numbers = names.secret_numbers()
        # By name. Bound: those of which the server may still have something.
        self._holds: dict[str, tuple[Hold, ...]] = {}
        self._waits: set[Waiting] = set()  # Bound: as many as tasks that acquire.
        self._no_waits: asyncio.Event | None = None

    async def acquire(
        self, name: str, kind: Kind, options: Options, wait_timeout: float | None
    ) -> Lease:
        """A new acquisition, from its first poll to its lease; nothing is left where it fails.

        Or another entry of a reentrant lease that the current task has.
        """
        own = self._holds.get(name)
        if own and (again := kind.enter_again(own)) is not None:
            return again
        wait = self._waiting(self, name, kind, options, wait_timeout)
        observed = self._audience.begin(name, kind.tail, self._holder)
        self._waits.add(wait)
        try:
            granted = await wait.run()
            if self.is_closing:
                raise closed_error(name)
            self.store.delist(wait.acquisition.token)
            hold = Hold(self, wait.acquisition, options, granted, observed)
            if wait.has_waited:
                hold.has_waited = True
            self._holds[name] = (*self._holds.get(name, ()), hold)
            self._watchdog.watch(hold)
            return kind.lease(hold)
        except BaseException as error:
            if observed is not None:
                observed.not_acquired(error, is_closing=self.is_closing)
            await self._failed(wait, options, error)
            raise
        finally:
            self._waits.discard(wait)
            if self._no_waits is not None and not self._waits:
                self._no_waits.set()

    def new_acquisition(self, name: str, kind: Kind) -> Acquisition:
        """One with an owner token of its own."""
        return kind.acquisition(name, self._holder, next(self._secret_numbers))

    def check_wait(self, wait: Waiting, standing: str) -> None:
        """Return unless *wait*, which was refused, would wait for its own task for ever."""
        if own := self._holds.get(wait.acquisition.name):
            wait.kind.check_wait(wait.acquisition, standing, own, is_endless=wait.is_endless)

    async def _failed(self, wait: Waiting, options: Options, error: BaseException) -> None:
        """Release what may stand: in the background, or waited for by a cancelled caller.

        On RuntimeError (a deadlock with itself) the caller waits too: else the task's old place in
        the queue blocks its next try. While the client closes, `close` waits for all of it.
        """
        acquisition = wait.acquisition
        if not acquisition.may_stand or running_loop() is not self.loop:
            self.store.delist(acquisition.token)
            return
        work, what = self._give_up(acquisition, options), "giving up"
        is_deadlock = isinstance(error, RuntimeError) and not self.is_closing
        if not is_deadlock and not isinstance(error, asyncio.CancelledError):
            self.background.start(work, what, acquisition.name)
            return
        cancelled = await self.background.finish(work, what, acquisition.name)
        if cancelled is not None and isinstance(error, RuntimeError):
            raise cancelled

    async def _give_up(self, acquisition: Acquisition, options: Options) -> None:
        self.store.delist(acquisition.token)  # A hand-off on its way is no stray.
        try:
            await self.store.release(acquisition, within=options.request_timeout)
        except NoAnswer:
            go_on_releasing(self, acquisition, options)
            raise

    def stop(self, hold: Hold) -> asyncio.Task[None] | None:
        """Stop extending a lease. Return the watchdog task if this cancelled it."""
        return self._watchdog.stop(hold)

    def forget(self, hold: Hold) -> None:
        """Nothing of it is left that we could remove."""
        own = self._holds.pop(hold.name, ())
        if own != (hold,) and (others := tuple(other for other in own if other is not hold)):
            self._holds[hold.name] = others

    async def close(self, caller: asyncio.Task[object] | None) -> None:
        """Waiters leave, then leases, then the store.

        In this order: a release would hand a lock to a waiter of ours. Bound: a request's time
        for each step, and 5 s for blocks.
        """
        self.is_closing = True
        await self._end_waits()
        holds = self._all_holds()
        entered = [hold for hold in holds if hold.blocks and hold.task is not caller]
        for hold in holds:
            if hold.blocks:
                hold.lose(LostReason.CLOSED, tell_blocks=hold.task is not caller)
            else:
                hold.retire()  # Now: nobody is to enter it until the task begins.
                self.background.start(hold.release(), "releasing", hold.name)
        await self._end_blocks(entered)
        await self.background.drain()
        for hold in holds:
            if hold.is_gone:
                continue
            if hold.blocks:  # Of the others it was said that releasing failed.
                _log.warning(
                    "the client was closed; the lease of %r stands until its ttl is over",
                    hold.name,
                    extra=hold.log_fields,
                )
            hold.abandon()
        await self._watchdog.aclose()
        await self.store.aclose()

    async def _end_waits(self) -> None:
        for wait in self._waits:
            wait.close()
        if self._waits:
            self._no_waits = asyncio.Event()
            await self._no_waits.wait()
        await self.background.settle()

    async def _end_blocks(self, holds: list[Hold]) -> None:
        if holds:
            left = [asyncio.ensure_future(hold.wait_left()) for hold in holds]
            _, late = await asyncio.wait(left, timeout=BLOCKS_S)
            for waiting in late:
                waiting.cancel()

    def disown(self) -> None:
        """In a forked child, or after its loop: everything here is another's, or gone."""
        for hold in self._all_holds():
            hold.disown()

    def _all_holds(self) -> list[Hold]:
        return [hold for own in self._holds.values() for hold in own]
