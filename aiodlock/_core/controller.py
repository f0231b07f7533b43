"""What stands behind a lease: one grant, from the answer that gave it until nothing of it is left.

How to think about it: whatever ends a grant ends it here, and once. Time ends it
(`notice_deadline`), the server does (`extend_once` finds another's value in the key), the user does
(`release`), or the client closes. `Validity` says which came first; the rest then changes nothing.

Who keeps whom: the session keeps every hold, until the server cannot have anything of it any more.
The user keeps the `Lease`, which keeps the hold, which keeps the blocks that entered it. Nobody
keeps a task: one that was thrown away ends its blocks.

All of it runs in the loop of the session, so nothing comes between two awaits. A request may come
back when its hold is over; its answer then changes nothing that users can see.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol, cast

from . import clock
from . import tokens as names
from .backend import (
    Acquisition,
    EndingStore,
    Granted,
    GuardingStore,
    HandOver,
    NoAnswer,
    NotOurs,
    Released,
    Result,
    SharingStore,
    Store,
)
from .errors import LeaseLostError, LockError, LostReason, NotAllowedError
from .observed import Observed
from .options import Options
from .scope import Block
from .state import Asked, Validity
from .tasks import Background, running_loop, running_task
from .tokens import Access

_log = logging.getLogger("aiodlock")

_RETRY_S: Final = 0.05
# How often a release is sent that was not answered in time.
_LATE_S: Final = 1.0


class Keeper(Protocol):
    """The session, as far as a hold needs it."""

    store: Store
    lacks: Mapping[str, str]
    background: Background
    loop: asyncio.AbstractEventLoop

    def stop(self, hold: Hold) -> asyncio.Task[None] | None:
        """Stop extending a lease. Return the watchdog task if this cancelled it."""

    def forget(self, hold: Hold) -> None:
        """Nothing of it is left that we could remove."""


class Hold:
    """One grant of one name."""

    # What most grants never change stands here, and costs them nothing.
    is_gone = False
    """Whether nothing of it is left that we could remove."""
    has_waited = False
    """Whether acquiring the lease took more than one attempt."""
    is_release_confirmed = False
    """Whether the server confirmed the release, and so stored the cooldown, if any."""
    due_step: int | None = None
    """The time step of its next extension, while one is scheduled."""
    lease: weakref.ref[object] | None = None
    """The lease, where its task may get it again."""
    blocks: tuple[Block, ...] = ()
    """Those that entered it and did not leave yet, the innermost last."""
    _blocks_left: asyncio.Event | None = None
    _over: asyncio.Event | None = None
    _stands_until = 0.0  # If it was handed over, and nobody has the ticket.
    _keep_until: float | None = None  # Until when its name stays taken after the release.
    _unstored_result: Result | None = None

    def __init__(
        self,
        keeper: Keeper,
        acquisition: Acquisition,
        options: Options,
        granted: Granted,
        observed: Observed | None = None,
    ) -> None:
        self._keeper = keeper
        self.acquisition = acquisition
        self.name = acquisition.name
        self.token = acquisition.token  # The owner token.
        self.value = granted.value
        self.options = options
        self.fencing_token = granted.fencing_token
        self.validity = Validity(granted.deadline, options.auto_extend, options.max_hold)
        self.cancels_blocks = options.on_lost == "cancel"
        self.loop = keeper.loop
        if options.hold_at_least is not None:
            # Count from now, not from the request: the reply may have been slow.
            self._keep_until = clock.now() + options.hold_at_least
        if observed is not None:
            self.validity.observed = observed
            observed.acquired(granted.fencing_token, self.validity.left)

    @property
    def background(self) -> Background:
        """What outlives its blocks."""
        return self._keeper.background

    @property
    def access(self) -> Access | None:
        """What it is for, where several may hold the name."""
        return "reading" if self.acquisition.reads_only else names.access_of(self.token)

    @property
    def log_fields(self) -> dict[str, object]:
        """What records about it carry."""
        return {
            "lock_name": self.name,
            "lock_holder": names.holder_in(self.token),
            "lock_fencing_token": self.fencing_token,
        }

    # Its time.

    @property
    def deadline(self) -> float:
        """Instant on our clock until which it may be believed in."""
        return self.validity.deadline

    @property
    def is_held(self) -> bool:
        """Whether it may still be believed in, by the clock."""
        return self.validity.is_open and self.validity.left > 0

    @property
    def is_endless(self) -> bool:
        """Whether it is held until somebody releases it, as far as we can tell."""
        return self.options.auto_extend and self.options.max_hold is None and self.is_held

    def wants_extension(self) -> bool:
        """Whether the watchdog is to go on: also for a block that a closing client waits for."""
        validity = self.validity
        is_wanted = validity.is_open or (
            validity.reason is LostReason.CLOSED and validity.left > 0 and bool(self.blocks)
        )
        return is_wanted and not validity.is_final and not self.is_gone

    def check(self, min_left: float = 0.0) -> None:
        """As `Lease.check`."""
        if not self.validity.is_open:
            raise self._over_error()
        left = self.validity.left
        if left <= 0:
            reason = self.validity.reason_at_deadline()
            if running_loop() is self.loop:  # In a thread, only the answer is given.
                self.lose(reason)
            raise self.lost_error(reason)
        if left < min_left:
            raise self.lost_error(LostReason.TOO_LITTLE_TIME)

    def notice_deadline(self, *, tell_blocks: bool = True) -> bool:
        """Lose it if its deadline is over: is it open still?"""
        if self.validity.is_open and self.validity.left <= 0:
            self.lose(self.validity.reason_at_deadline(), tell_blocks=tell_blocks)
        return self.validity.is_open

    async def extend(self, ttl: float) -> float:
        """As `Lease.extend`."""
        self.check_loop()
        started = clock.now()
        end = started + self.options.request_timeout
        while True:
            self.check()
            if self.validity.is_final:
                return self.deadline - started
            try:
                await self.extend_once(ttl, within=min(end, self.deadline) - clock.now())
            except NoAnswer as error:
                self.validity.endanger()
                self.check()
                if clock.now() + _RETRY_S >= end:
                    raise error.unreachable(
                        f"the lease of {self.name!r} could not be extended", name=self.name
                    ) from error.origin
                await asyncio.sleep(_RETRY_S)
            else:
                self.check()
                return self.deadline - started

    async def extend_once(self, ttl: float, *, within: float) -> None:
        """Ask once for *ttl* seconds from now; the answer moves the deadline, or ends the hold."""
        asked = self.validity.ask(ttl)
        (answer,) = await self._keeper.store.extend((self,), ttl_ms=asked.ttl_ms, within=within)
        if isinstance(answer, LockError | NoAnswer):
            raise answer
        self.hear(answer, asked)

    def hear(self, answer: float | NotOurs, asked: Asked) -> None:
        """The answer to an extension that was asked for."""
        if self.validity.is_open and not self.notice_deadline():
            return  # The answer came after the deadline: users were told that it is over.
        if isinstance(answer, NotOurs):
            self.lose(self.validity.find_taken(answer.value))
        else:
            self.validity.prolong(answer, is_last=asked.is_last)

    async def downgrade(self) -> None:
        """As `Lease.downgrade`."""
        if names.access_of(self.token) != "writing":
            raise RuntimeError(f"only a writer can downgrade; this is a lease of {self.name!r}")
        self.check_loop()
        self.check()
        self.acquisition.reads_only = True  # It may be so from now on.
        try:
            not_ours = await cast(SharingStore, self._keeper.store).downgrade(
                self.acquisition, within=self.options.request_timeout
            )
        except NoAnswer as error:
            raise error.unreachable(
                f"the downgrade of {self.name!r} was not answered", name=self.name
            ) from error.origin
        if not_ours is not None:
            self.lose(self.validity.find_taken(not_ours.value))
        self.check()

    async def guard(self, connection: object) -> None:
        """As `Lease.guard`."""
        if not hasattr(self._keeper.store, "guard"):
            raise RuntimeError(
                "guard() is for locks in PostgreSQL; on this store, protect the write with "
                "aiodlock.fencing.SqlFence"
            )
        self.check_loop()
        # The caller learns of a loss by the error. A cancel besides would hit its rollback.
        tell_blocks = self.task is not running_task()
        if self.notice_deadline(tell_blocks=tell_blocks):
            try:
                gone = await cast(GuardingStore, self._keeper.store).guard(
                    self, connection, within=self.options.request_timeout
                )
            except NoAnswer as error:
                raise error.unreachable(
                    f"the lease of {self.name!r} could not be guarded", name=self.name
                ) from error.origin
            if gone is None:
                return
            self.lose(self.validity.find_taken(gone.value), tell_blocks=tell_blocks)
        raise self._over_error()

    # Its end.

    def lose(self, reason: LostReason, *, tell_blocks: bool = True) -> None:
        """Once: tell the blocks, and whoever waits for it."""
        if not self.validity.lose(reason):
            return
        fields = {**self.log_fields, "lock_reason": reason.name}
        _log.info("lost the lease of %r: %s", self.name, reason.value, extra=fields)
        self._tell_over()
        if reason is not LostReason.CLOSED:
            self._keeper.stop(self)
        if tell_blocks and self.cancels_blocks:
            for block in self.blocks:
                block.cancel()

    async def wait_lost(self) -> LostReason | None:
        """As `Lease.wait_lost`."""
        if self.validity.is_open:
            self.check_loop()
            if self._over is None:
                self._over = asyncio.Event()
            await self._over.wait()
        return self.validity.reason

    def retire(self) -> None:
        """It is not held any more from now on, whatever the server will say; nothing extends it."""
        self.validity.is_final = True
        if self.validity.release():
            self._tell_over()

    def keep(self, until: float) -> None:
        """Its name stays taken after the release, until that instant on our clock."""
        self._keep_until = until

    async def release(self) -> bool:
        """As `Lease.release`."""
        if self.is_gone:
            return False
        self.check_loop()
        try:
            return (await self._release()).removed
        except NoAnswer as error:
            raise error.unreachable(
                f"the release of {self.name!r} was not answered; it may stand until its ttl ends",
                name=self.name,
            ) from error.origin

    async def end(self, ending: HandOver | Result) -> None:
        """End it by more than a release; where that fails, a release is still to follow.

        Raises:
            LeaseLostError, ServerUnreachable, NotAllowedError: It may have been done.
        """
        store = cast(EndingStore, self._keeper.store)
        if isinstance(ending, HandOver) and "ticket" in self._keeper.lacks:
            raise RuntimeError(self._keeper.lacks["ticket"])
        self.retire()
        self._keeper.stop(self)
        if isinstance(ending, HandOver):
            self.acquisition.handed_over = Acquisition(self.name, ending.ticket.partition("/")[0])
            self._stands_until = clock.now() + ending.within_ms / 1000
        else:
            self._unstored_result = ending
        try:
            taken = await store.end(self, ending, within=self.options.request_timeout)
        except NoAnswer as error:
            raise error.unreachable(
                f"the end of the lease of {self.name!r} was not answered", name=self.name
            ) from error.origin
        self._unstored_result = None
        if taken is not None:
            raise self.lost_error(self.validity.reason_for(taken.value))
        self.is_gone = True
        self._keeper.forget(self)
        if self.validity.observed is not None:
            self.validity.observed.released()

    async def let_go(self) -> Exception | None:
        """Release it at the end of a block; why that failed, if it did."""
        if self.is_gone:
            return None
        try:
            released = await self._release()
        except (NoAnswer, LockError) as problem:
            return problem
        if _found_gone(released):  # It was lost before, and nobody noticed.
            self.validity.find_gone(released.value)
        return None

    def let_go_without_awaiting(self) -> None:
        """The block's coroutine is destroyed: the loop, if it still runs, finishes the work.

        Whoever collects the garbage may do so in any thread, and in the midst of anything of ours.
        """

        def let_go() -> None:
            self.notice_deadline(tell_blocks=False)
            self.background.start(self._release(), "releasing", self.name)

        if self.is_gone:  # Also in a forked child, where the loop is the parent's.
            return
        if self.loop.is_running():
            if self.validity.left > 0:
                self.retire()
            self.loop.call_soon_threadsafe(let_go)
        else:
            self.abandon()

    def throw_away(self) -> None:
        """Nobody has its lease any more, so nothing extends it. In any thread."""

        def end() -> None:
            self._keeper.stop(self)
            self._keeper.forget(self)
            self.validity.lose(LostReason.EXPIRED)

        if not self.loop.is_closed():
            self.loop.call_soon_threadsafe(end)

    def abandon(self) -> None:
        """Nothing can be sent any more: it stands until its ttl is over, or is the parent's."""
        self.is_gone = True
        self.lose(LostReason.CLOSED, tell_blocks=False)
        self._keeper.stop(self)
        self._keeper.forget(self)

    def disown(self) -> None:
        """In a forked child, or after its loop: no task, timer or future is touched."""
        self.is_gone = True
        self.validity.lose(LostReason.CLOSED)

    # The blocks that entered it.

    @property
    def task(self) -> asyncio.Task[object] | None:
        """The task inside its `async with` block, if there is a block."""
        return self.blocks[-1].task if self.blocks else None

    def enter(self, block: Block, *, again: bool = False) -> None:
        """*block* begins; a second one only *again*."""
        self.check_loop()
        if not self.validity.is_open:
            raise self._over_error()
        if self.blocks and not again:
            raise RuntimeError(f"this lease of {self.name!r} is entered already")
        self.blocks = (*self.blocks, block)

    def leave(self) -> None:
        """The innermost block has ended."""
        self.blocks = self.blocks[:-1]
        if not self.blocks and self._blocks_left is not None and not self.loop.is_closed():
            self._blocks_left.set()

    async def wait_left(self) -> None:
        """Until no block is entered."""
        if self.blocks:
            if self._blocks_left is None:
                self._blocks_left = asyncio.Event()
            await self._blocks_left.wait()

    # What users are told.

    def check_loop(self) -> None:
        """Raise in any loop but its own."""
        if running_loop() is not self.loop:
            raise RuntimeError(f"this lease of {self.name!r} belongs to another event loop")

    def lost_error(self, reason: LostReason | None = None) -> LeaseLostError:
        """Why it is lost, or what *reason* says."""
        reason = reason or self.validity.reason
        assert reason is not None
        return LeaseLostError(name=self.name, fencing_token=self.fencing_token, reason=reason)

    def note_loss(self, error: BaseException) -> None:
        """Say on *error*, which comes out in place of the loss, that there was one."""
        if self.validity.reason is not None and not isinstance(error, LeaseLostError):
            error.add_note(f"aiodlock: {self.lost_error()}")

    def _over_error(self) -> RuntimeError | LeaseLostError:
        if self.validity.state == "released":
            return RuntimeError(f"this lease of {self.name!r} was released")
        return self.lost_error()

    def _tell_over(self) -> None:
        if self._over is not None and not self.loop.is_closed():
            self._over.set()

    def _tell_end(self, released: Released | None) -> None:
        """Tell an observer of the end; None: no answer, or nobody waited for it."""
        observed = self.validity.observed
        assert observed is not None
        if released is not None and _found_gone(released) and self.validity.left > 0:
            observed.lost(self.validity.reason_for(released.value))
        else:
            observed.released()

    async def _retry_result(self) -> None:
        """Store an unconfirmed result, because a plain release would let the function run again."""
        if self._unstored_result is not None:
            store = cast(EndingStore, self._keeper.store)
            await store.end(self, self._unstored_result, within=self.options.request_timeout)
            self._unstored_result = None

    async def _release(self, *, has_caller: bool = True) -> Released:
        """Give it up, however often the caller is cancelled; without an answer it goes on."""
        self.retire()
        ending = self._keeper.stop(self)
        options, released = self.options, None
        try:
            await self._retry_result()
            released = await self._keeper.store.release(
                self.acquisition, within=options.request_timeout, keep_until=self._keep_until
            )
            self.is_release_confirmed = released.removed
            self.is_gone = True
            self._keeper.forget(self)
            if ending is not None and not ending.done():  # The cancelled watchdog task.
                await asyncio.wait((ending,))
            return released
        except (NoAnswer, NotAllowedError):  # A login can fail briefly during maintenance.
            go_on_releasing(
                self._keeper,
                self.acquisition,
                options,
                until=max(self.deadline, self._stands_until),
                keep_until=self._keep_until,
                prepare=self._retry_result,
            )
            raise
        except asyncio.CancelledError:
            if has_caller:
                again = self._release(has_caller=False)
                await self.background.finish(again, "releasing", self.name)
            raise
        finally:
            if has_caller and self.validity.observed is not None:
                self._tell_end(released)


def go_on_releasing(
    keeper: Keeper,
    acquisition: Acquisition,
    options: Options,
    *,
    until: float = 0.0,
    keep_until: float | None = None,
    prepare: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Its release was not answered in time: send it again, until its key has expired.

    That is a ttl from now, or *until*, whichever is later. Bound: a request a second for each
    acquisition; one more once the client closes. *prepare* must succeed before each attempt.
    """
    if acquisition.is_late:
        return
    acquisition.is_late = True
    background = keeper.background
    until = max(until, clock.now() + options.ttl)

    async def release() -> None:
        is_last = False
        while not is_last and (left := until - clock.now()) > 0:
            await background.pause(min(left, clock.jittered(_LATE_S, random.random())))
            is_last = background.is_draining
            with contextlib.suppress(NoAnswer, NotAllowedError):
                if prepare is not None:
                    await prepare()
                await keeper.store.release(
                    acquisition,
                    within=options.request_timeout,
                    keep_until=keep_until,
                    insists=False,
                )
                return

    background.go_on(release(), "releasing", acquisition.name)


def _found_gone(released: Released) -> bool:
    """Whether a release found nothing of ours."""
    return not released.removed and not released.repeated
