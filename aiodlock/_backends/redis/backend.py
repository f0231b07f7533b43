"""Leases on a primary: whom the answers of the scripts concern."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from ..._core import clock
from ..._core.backend import (
    NOT_A_LOCK,
    Acquisition,
    Granted,
    Granting,
    HandOver,
    NoAnswer,
    NotOurs,
    Refused,
    Released,
    Result,
    Standing,
    Waiter,
)
from ..._core.errors import LockError, NameTakenError
from ..._core.tasks import Background
from .batching import Extensions
from .commands import NOT_YET, Acquire, Us, releasing
from .connection.executor import Caller
from .connection.protocol import maybe_text, trouble
from .connection.pubsub import Inbox
from .connection.router import Router
from .inspection import Inspect
from .keys import inbox_of
from .shared_calls import Downgrade
from .special_calls import ACQUIRES, ending_call

_log = logging.getLogger("aiodlock")

# A script stops the server for everybody else: so many leases take about half a millisecond.
_TOGETHER_MAX: Final = 100
# So many are remembered that may still be handed a lock: a minute of an outage.
_GIVEN_UP_MAX: Final = 1000


class RedisStore:
    """Redis or Valkey, over one connection to each primary and one for messages.

    Args:
        router: Makes the router, given what to call when a connection was lost.
    """

    has_queue = True

    def __init__(
        self,
        router: Callable[[Callable[[], None]], Router],
        *,
        prefix: str,
        client_id: str,
        request_timeout: float,
    ) -> None:
        self._us = Us(prefix, client_id, on_standing=self._notice, on_release=self._notice_released)
        self._request_timeout = request_timeout
        self._ours: dict[str, Waiter] = {}  # Bound: as many as acquire.
        self._listening: set[str] = set()
        self._notified: set[str] = set()  # Woken waiters that have not been refused since.
        self._given_up: dict[str, Acquisition] = {}  # Their releases were not answered.
        self._background = Background()
        self._router = router(self._lose_link)
        channel = inbox_of(prefix, client_id)
        self._is_warned = False
        self._caller = Caller(
            self._router,
            self._background,
            channel=channel,
            request_timeout=request_timeout,
            on_mute=self._warn_of_polling,
        )
        together = _TOGETHER_MAX if self._router.has_one_primary else 1
        self._extensions = Extensions(self._caller, together=together)
        self._inbox = Inbox(
            self._router.inbox_source,
            channel,
            request_timeout=request_timeout,
            on_message=self._wake,
            on_hear=self._inbox_hears,
            on_deaf=self._warn_of_polling,
            is_needed=self._is_listening,
        )

    @property
    def extends_together(self) -> int:
        return self._extensions.together

    @property
    def hears(self) -> bool:
        return self._inbox.hears

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, alive_ms: int, within: float
    ) -> Granted | Refused:
        call = ACQUIRES.get(type(acquisition), Acquire)(acquisition, self._us, ttl_ms, alive_ms)
        token = acquisition.token
        was_notified = token in self._notified
        end = clock.now() + within
        reply = await self._caller.reply(call, within)
        # One call drops a part of the dead waiters only; each such answer tells of progress.
        while reply[0] == 0 and reply[2] == NOT_YET and clock.now() < end:
            reply = await self._caller.reply(call, end - clock.now())
        answer = call.answer(reply)
        if reply[0] == 0:
            if was_notified:
                self._notified.discard(token)
            if alive_ms == 0:  # Nothing is left of it, unless a copy is still on its way.
                acquisition.may_stand = bool(acquisition.traces.asked)
        elif reply[3] and token in self._ours and token not in self._notified:
            self._inbox.doubt()  # It held already: a message should have told it.
        return answer

    async def extend(
        self, leases: Sequence[Granting], *, ttl_ms: int, within: float
    ) -> list[float | NotOurs | LockError | NoAnswer]:
        deadline = clock.deadline(clock.now(), ttl_ms)
        answers = await self._extensions.ask(leases, ttl_ms, within)
        return [
            self._extended(lease, answer, deadline)
            for lease, answer in zip(leases, answers, strict=True)
        ]

    def _extended(
        self, lease: Granting, answer: tuple[int, Any] | LockError | NoAnswer, deadline: float
    ) -> float | NotOurs | LockError | NoAnswer:
        if isinstance(answer, tuple):
            is_ours, standing = answer
            if is_ours:
                return deadline
            if not isinstance(standing, Exception):
                self._notice(standing := maybe_text(standing))
                return NotOurs(standing)
            answer = trouble(standing, lease.acquisition.name)
            answer.__cause__ = standing
        return NotOurs(NOT_A_LOCK) if isinstance(answer, NameTakenError) else answer

    async def release(
        self,
        acquisition: Acquisition,
        *,
        within: float,
        keep_until: float | None = None,
        insists: bool = True,
    ) -> Released:
        kind = releasing(is_shared=acquisition.is_shared, keep_until=keep_until)
        call = kind(acquisition, self._us)
        try:
            reply = await self._caller.reply(call, within, insists=insists)
        except NameTakenError:
            return Released(False, NOT_A_LOCK, self._us.traces(acquisition).releases > 1)
        except NoAnswer:
            # For a message it is released again: not if that frees a name that stays taken, or the
            # lock of another, which `break_lock` did not reach.
            if keep_until is None and acquisition.was_sent:
                self._remember(acquisition)
            raise
        self._given_up.pop(acquisition.token, None)
        if acquisition.handed_over is not None:  # After it: no late copy can hand it over any more.
            await self.release(
                acquisition.handed_over, within=within, keep_until=keep_until, insists=insists
            )
        return call.answer(reply)

    async def downgrade(self, acquisition: Acquisition, *, within: float) -> NotOurs | None:
        call = Downgrade(acquisition, self._us)
        try:
            reply = await self._caller.reply(call, within, insists=True)
        except NameTakenError:
            return NotOurs(NOT_A_LOCK)
        return None if reply[0] else NotOurs(None)

    async def end(
        self, granting: Granting, ending: HandOver | Result, *, within: float
    ) -> NotOurs | None:
        call = ending_call(granting, ending, self._us)
        traces = self._us.traces(granting.acquisition)
        traces.releases += 1  # Unless it is answered, a release may find that it was done.
        try:
            is_ours, standing = await self._caller.reply(call, within, insists=True)
        except NameTakenError:
            return NotOurs(NOT_A_LOCK)
        traces.releases -= 1
        granting.acquisition.handed_over = None
        if is_ours and traces.asked:  # A late copy of its acquire must find a tombstone.
            with suppress(NoAnswer):
                await self.release(granting.acquisition, within=within)
        return None if is_ours else NotOurs(maybe_text(standing))

    async def inspect(self, name: str, *, within: float, tells_queue: bool = False) -> Standing:
        call = Inspect(name, self._us.keys(name), tells_queue=tells_queue)
        return call.answer(await self._caller.reply(call, within, insists=True))

    def enlist(self, token: str, waiter: Waiter) -> None:
        self._ours[token] = waiter

    def listen(self, token: str) -> None:
        self._listening.add(token)
        self._inbox.start()

    def delist(self, token: str) -> None:
        self._ours.pop(token, None)
        self._listening.discard(token)
        self._notified.discard(token)

    async def aclose(self) -> None:
        await self._inbox.aclose()  # A message may start something in the background.
        await self._background.drain()
        await self._router.aclose()

    def _remember(self, acquisition: Acquisition) -> None:
        """It may be handed the lock after this, and is to be released again then."""
        self._given_up[acquisition.token] = acquisition
        if len(self._given_up) > _GIVEN_UP_MAX:
            del self._given_up[next(iter(self._given_up))]

    # What replies and messages say about our own waiters; called where they are read, so that a
    # cancelled caller cannot keep the news from the one whom it concerns.

    def _notice_released(self, answer: int, standing: str) -> None:
        if answer == 0:
            self._notice(standing)
        else:
            self._wake(standing.partition("/")[0])

    def _notice(self, standing: str | None) -> None:
        """Wake the holder that a reply names, if it is one of our waiters.

        This does not count as a notification, so a missing message is still detected.
        """
        if waiter := self._ours.get((standing or "").rpartition("/")[0]):
            waiter.poke()

    def _wake(self, token: str) -> None:
        """Make a waiter poll. Any client may publish *token*, so it never proves a grant."""
        if waiter := self._ours.get(token):
            self._notified.add(token)
            waiter.poke()
        elif (stray := self._given_up.pop(token, None)) is not None:
            self._background.start(
                self.release(stray, within=self._request_timeout),
                "giving back a stray hand-off",
                stray.name,
            )

    def _wake_all(self) -> None:
        for token in tuple(self._ours):
            self._wake(token)

    def _lose_link(self) -> None:
        """Another server may stand behind the next one: the inbox has to be there, too.

        (The nodes of a cluster pass messages on to each other.)
        """
        if self._inbox.is_current and self._router.has_one_primary:
            self._background.start(self._inbox.cut(), "subscribing again")
        self._wake_all()

    def _inbox_hears(self) -> None:
        self._is_warned = False
        self._wake_all()  # Messages published before the subscription are lost.

    def _warn_of_polling(self, cause: str) -> None:
        """Once for each outage, whether it is about hearing or about telling."""
        if not self._is_warned:
            self._is_warned = True
            _log.warning("no hand-off messages, waiters poll instead: %s", cause)

    def _is_listening(self) -> bool:
        return bool(self._listening)
