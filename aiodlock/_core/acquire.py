"""Acquiring: one try after the other, until the lock is granted or the wait is over.

How to think about it: every wait is the same loop: ask, then sleep. What differs is what may end
the sleep. In a queue (`QueuedWait`), a release reserves the lock for the first waiter for a few
seconds and wakes it. The waiter's next poll confirms the grant and sets the full TTL. Only the
reply to a poll grants a lease, so a lost, late or forged wake-up cannot create a second holder.
Without a queue (`RetryingWait`, on a quorum) there are no wake-ups. Each attempt is a separate
acquisition and is released before the next, or two clients that split the votes would deadlock.

A wait ends by its `wait_timeout`, or, without one, when no server answered for 30 s. The last try
is made at the end, not before it: so a lock that becomes free in time is got.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import random
from collections.abc import Awaitable
from typing import Final, Protocol

from . import clock
from . import tokens as names
from .backend import Acquisition, Granted, NoAnswer, NoMajority, QueueStore, Refused, Store
from .errors import LockTimeout, ServerUnreachable
from .options import DEFAULT_BACKOFF, Options
from .policy import Kind

_log = logging.getLogger("aiodlock")

# How long the answer to the last try may take, after the wait is over.
LAST_TRY_S: Final = 0.1
# With wait_timeout=None: how long no answer at all is borne, and when a long wait is logged.
PATIENCE_S: Final = 30.0
# After how long no answer at all is told of, and how often at most, however many wait.
SILENCE_S: Final = 5.0
_SILENCE_AGAIN_S: Final = 60.0
# The longest pause of who stands by: nobody tells it when a name that was kept becomes free.
_STAND_BY_S: Final = 0.9
# What the server counts as expired needs a moment more than the ms it told.
_EXPIRY_SLACK_S: Final = 0.002


TOO_LATE: Final = NoAnswer("it was granted, but the answer took longer than its ttl")


class Silence:
    """Tells in the log that the servers of a client do not answer, once for all who wait.

    Args:
        place: Where they are, for people.
    """

    def __init__(self, place: str) -> None:
        self._place = place
        self._told_at = -math.inf

    def tell(self, name: str, since: float, trouble: NoAnswer | None) -> None:
        """That nothing was heard of the lock *name* since an instant, if that is to be told now."""
        now = clock.now()
        was_told = since <= self._told_at or now < self._told_at + _SILENCE_AGAIN_S
        if now < since + SILENCE_S or was_told:
            return
        self._told_at = now
        _log.warning(
            "waiting for the lock %r: no usable answer from %s for %.0f s: %s",
            name,
            self._place,
            now - since,
            trouble,
            extra={"lock_name": name},
        )


class Host(Protocol):
    """The session, as far as a wait needs it."""

    store: Store
    silence: Silence

    def new_acquisition(self, name: str, kind: Kind) -> Acquisition:
        """One with an owner token of its own."""

    def check_wait(self, wait: Waiting, standing: str) -> None:
        """Return unless *wait*, which was refused, would wait for its own task for ever."""


class Waiting:
    """One acquisition until it is granted or given up: its end, its patience, and what it tells."""

    # What most acquisitions never change stands here, and costs them nothing.
    has_waited = False  # The first attempt did not get the lock.
    _is_closed = False
    _is_poked = False  # Something changed: ask at once.
    _wake: asyncio.Future[None] | None = None
    _refused: Refused | None = None
    _trouble: NoAnswer | None = None  # Why the last try was not answered.
    _silent_since: float | None = None  # The first try after the last answer.
    _failures = 0  # In a row.
    _warned = False

    def __init__(
        self, host: Host, name: str, kind: Kind, options: Options, wait_timeout: float | None
    ) -> None:
        self._host = host
        self._store = host.store
        self.kind = kind
        self.acquisition = host.new_acquisition(name, kind)
        self._options = options
        self._lives = clock.lives(options.ttl)
        self._is_one_try = wait_timeout == 0
        self._started_at = self._answered_at = clock.now()
        if wait_timeout is None:
            self._ends_at = math.inf
        else:  # One try has the time of a request: another is made in it where nobody answered.
            self._ends_at = self._started_at + (wait_timeout or options.request_timeout)

    @property
    def is_endless(self) -> bool:
        """Whether it has no end of its own."""
        return self._ends_at == math.inf

    async def run(self) -> Granted:
        """Ask, sleep, ask; bounded by the wait's end, or by silence of the servers.

        Raises:
            LockTimeout, ServerUnreachable: Not got in time.
            NotAllowedError, NameTakenError: Waiting is no use.
            RuntimeError: The client was closed; or two nodes of a quorum are one server.
        """
        self._enlist()
        is_last = False
        while True:
            asked_at = clock.now()
            answer: Granted | Refused | NoAnswer
            try:
                answer = await self._ask(asked_at)
            except NoAnswer as error:
                answer = error
            if granted := self._hear(answer, asked_at):
                return granted
            # Without an end, an answer makes the wait go on, however long the silence was.
            if is_last and (self._ends_at < math.inf or self._is_over()):
                raise self._gave_up()
            # One try was asked for: it was answered, or could not be made, or has used its time up.
            if self._is_one_try and (
                self._trouble is None or not self.acquisition.was_sent or self._is_over()
            ):
                raise self._gave_up()
            self._raise_if_closed()
            self.has_waited = True
            await self._rest()
            is_last = self._is_over()

    def _enlist(self) -> None:
        """Before the first try."""

    def _ask(self, now: float) -> Awaitable[Granted | Refused]:
        self._is_poked = False
        left = self._ends_at - now
        return self._store.acquire(
            self.acquisition,
            ttl_ms=self._lives.ttl_ms,
            alive_ms=0 if self._is_one_try else self._lives.alive_ms,
            within=min(self._options.request_timeout, left if left > 0 else LAST_TRY_S),
        )

    def _hear(self, answer: Granted | Refused | NoAnswer, asked_at: float) -> Granted | None:
        """What a try says about the wait."""
        if isinstance(answer, Granted):
            if answer.deadline > clock.now():
                return answer
            answer = TOO_LATE
        if isinstance(answer, Refused):
            self.kind.on_refused(answer)
            if self._refused is None and not self._is_one_try:
                self._begin_to_wait(answer)
            self._refused, self._answered_at = answer, asked_at
            self._silent_since = self._trouble = None
            self._failures = 0
            return None
        self._trouble = answer
        self._failures += 1
        # Nodes of a quorum that say different things are not silent.
        is_undecided = isinstance(answer, NoMajority) and answer.outcome == "undecided"
        self._silent_since = None if is_undecided else self._silent_since or asked_at
        return None

    def _begin_to_wait(self, refused: Refused) -> None:
        """It was refused for the first time."""
        self._host.check_wait(self, refused.value)

    def _pause(self) -> float:
        """Seconds until the next try."""
        raise NotImplementedError

    def _gave_up(self) -> LockTimeout | ServerUnreachable:
        name, refused, trouble = self.acquisition.name, self._refused, self._trouble
        if refused is not None and (trouble is None or not self._is_stale):
            return not_got(name, refused)
        silent_s = clock.now() - self._answered_at
        return (trouble or TOO_LATE).unreachable(
            f"no usable answer about the lock {name!r} for {silent_s:.1f} s", name=name
        )

    def close(self) -> None:
        """The client closes: stop waiting."""
        self._is_closed = True
        self._rouse()

    def _rouse(self) -> None:
        if self._wake is not None:
            rouse(self._wake)

    @property
    def _is_woken(self) -> bool:
        return self._is_closed

    async def _rest(self) -> None:
        """Between two tries: until woken, for one pause at most, never beyond the end."""
        pause = min(self._pause(), self._ends_at - clock.now())
        if self._is_woken or pause <= 0:
            return
        self._tell_of_a_long_wait()
        self._wake = asyncio.get_running_loop().create_future()
        await rest(self._wake, pause)

    def _raise_if_closed(self) -> None:
        if self._is_closed:
            raise closed_error(self.acquisition.name)

    def _is_over(self) -> bool:
        if self._ends_at < math.inf:
            return clock.now() >= self._ends_at
        if self._silent_since is None or self._options.stands_by:
            return False
        return clock.now() - self._silent_since >= PATIENCE_S

    @property
    def _is_stale(self) -> bool:
        """Whether the last answer is too old to report. Only silence ends a wait without an end."""
        fresh_s = self._options.request_timeout + clock.poll_interval(self._lives.alive_s)
        return self._ends_at == math.inf or clock.now() - self._answered_at > fresh_s

    def _tell_of_a_long_wait(self) -> None:
        """Once: about a key that will never expire, a wait that has become long, or silence."""
        name = self.acquisition.name
        if self._silent_since is not None:
            self._host.silence.tell(name, self._silent_since, self._trouble)
            return
        if self._warned:
            return
        waited_s = 0.0 if self._options.stands_by else clock.now() - self._started_at
        if self._trouble is None and self._refused is not None:
            self._warned = told_of_a_long_wait(name, self._refused, waited_s)
        elif waited_s > PATIENCE_S:
            self._warned = True
            _log.warning(
                "waiting for the lock %r for %.0f s without a decision: %s",
                name,
                waited_s,
                self._trouble,
                extra={"lock_name": name, "lock_waited": waited_s},
            )


class QueuedWait(Waiting):
    """Waits in the queue: polls until it is handed the lock, or takes it in its turn."""

    _store: QueueStore
    _pauses = 0

    def poke(self) -> None:
        """Poll now, or right after the poll in flight, whose reply may predate this wake-up."""
        self._is_poked = True
        # Trouble has its own pace: a server that drops every connection must not be stormed.
        if self._failures == 0:
            self._rouse()

    def _enlist(self) -> None:
        if not self._is_one_try:
            self._store.enlist(self.acquisition.token, self)

    def _begin_to_wait(self, refused: Refused) -> None:
        super()._begin_to_wait(refused)
        if self._options.retry is None:
            self._store.listen(self.acquisition.token)

    def _pause(self) -> float:
        """Seconds until the next poll, unless something wakes us."""
        longest, stands_by = clock.poll_interval(self._lives.alive_s), self._options.stands_by
        if stands_by:
            longest = min(longest, _STAND_BY_S)
        if self._failures:
            return min(longest, DEFAULT_BACKOFF.pause(self._failures - 1, random.random()))
        if self._options.retry is not None or not self._store.hears:
            self._pauses += 1
            pause = min(
                longest,
                (self._options.retry or DEFAULT_BACKOFF).pause(self._pauses - 1, random.random()),
            )
        else:
            pause = clock.jittered(longest, random.random())
        refused = self._refused
        # Of those who stand by, whoever asks first at that time wakes the head.
        if refused and refused.ttl_left is not None and (refused.place == 0 or stands_by):
            pause = min(pause, refused.ttl_left + _EXPIRY_SLACK_S)
        return pause

    @property
    def _is_woken(self) -> bool:
        return self._is_closed or (self._is_poked and not self._failures)


class RetryingWait(Waiting):
    """Tries until one is granted; the release of each is sent before the next begins.

    A try that got a minority keeps the others from a majority, until it is released.
    """

    _number = 0

    async def _rest(self) -> None:
        await self._undo()
        await super()._rest()
        self._raise_if_closed()

    def _pause(self) -> float:
        """A random pause, which keeps two who split the votes from doing so again."""
        self._number += 1
        return (self._options.retry or DEFAULT_BACKOFF).pause(self._number - 1, random.random())

    async def _undo(self) -> None:
        """Give back what a minority granted; the next try has another token."""
        # Where nobody answers it stands until its ttl is over: there is no more to be done.
        within = min(self._options.request_timeout, max(LAST_TRY_S, self._ends_at - clock.now()))
        with contextlib.suppress(NoAnswer):
            await self._store.release(self.acquisition, within=within)
        self.acquisition = self._host.new_acquisition(self.acquisition.name, self.kind)


def not_got(name: str, refused: Refused) -> LockTimeout:
    """What a waiter gets who was refused until the end."""
    holder = names.holder(refused.value)
    hint = ""
    if names.is_cooldown(refused.value) and refused.ttl_left is not None:
        hint = f" (in cooldown for another {refused.ttl_left:.1f} s; `aiodlock break` ends it)"
    return LockTimeout(
        f"the lock {name!r} was not got in time: {_whose(holder)} holds it; "
        f"waiting: {refused.waiters}{hint}",
        name=name,
        holder=holder,
        ttl_left=refused.ttl_left,
        waiters=refused.waiters,
    )


def told_of_a_long_wait(name: str, refused: Refused, waited_s: float) -> bool:
    """Whether there was something to tell, in the log."""
    if refused.ttl_left is not None and waited_s <= PATIENCE_S:
        return False
    holder, ttl_left = names.holder(refused.value), refused.ttl_left
    remaining = "without a TTL" if ttl_left is None else f"{ttl_left:.1f} s left"
    if refused.is_guarded:
        remaining = "until its guarded transaction ends (see `aiodlock show`)"
    _log.warning(
        "waiting for the lock %r for %.0f s: %s holds it, %s",
        name,
        waited_s,
        _whose(holder),
        remaining,
        extra={
            "lock_name": name,
            "lock_holder": holder,
            "lock_ttl_left": ttl_left,
            "lock_waited": waited_s,
            "lock_waiters": refused.waiters,
        },
    )
    return True


def _whose(holder: str) -> str:
    """For a process that `aiodlock run` started, and that may wait for its own end."""
    is_around_us = holder in os.environ.get("AIODLOCK_HOLDERS", "").split()
    return f"{holder} (the `aiodlock run` around this process)" if is_around_us else holder


def closed_error(name: str) -> RuntimeError:
    """What a waiter gets whose client closes."""
    return RuntimeError(f"the client was closed while waiting for {name!r}")


async def rest(wake: asyncio.Future[None], pause: float) -> None:
    """For *pause* seconds, or until *wake* is roused."""
    timer = asyncio.get_running_loop().call_later(pause, rouse, wake)
    try:
        await wake
    finally:
        timer.cancel()


def rouse(wake: asyncio.Future[None]) -> None:
    if not wake.done():
        wake.set_result(None)
