"""Acquiring: one try after the other, until the lock is granted or the wait is over.

How to think about it: every wait is the same loop: ask, then sleep. What differs is what may end
the sleep. In a queue (`QueuedAcquireLoop`), a release reserves the lock for the first waiter for a few
seconds and wakes it. The waiter's next poll confirms the grant and sets the full TTL. Only the
reply to a poll grants a lease, so a lost, late or forged wake-up cannot create a second holder.
Without a queue (`RetryAcquireLoop`, on a quorum) there are no wake-ups. Each attempt is a separate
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

from . import clock, tokens
from .backend import (
    Acquisition,
    Backend,
    Granted,
    NoMajorityError,
    Refused,
    SupportsQueue,
    TransientError,
)
from .errors import LockTimeout, ServerUnreachable
from .options import DEFAULT_BACKOFF, ResolvedOptions
from .policy import LockPolicy

_log = logging.getLogger("aiodlock")

# How long the answer to the last try may take, after the wait is over.
LAST_ATTEMPT_TIMEOUT_S: Final = 0.1
# With wait_timeout=None: how long no answer at all is borne, and when a long wait is logged.
MAX_OUTAGE_S: Final = 30.0
# After how long no answer at all is told of, and how often at most, however many wait.
OUTAGE_LOG_DELAY_S: Final = 5.0
_OUTAGE_LOG_INTERVAL_S: Final = 60.0
# The longest pause of who stands by: nobody tells it when a name that was kept becomes free.
_STANDBY_POLL_INTERVAL_S: Final = 0.9
# What the server counts as expired needs a moment more than the ms it told.
_EXPIRY_SLACK_S: Final = 0.002


LATE_GRANT_ERROR: Final = TransientError("the lease expired before the response arrived")


class OutageLogger:
    """Tells in the log that the servers of a client do not answer, once for all who wait.

    Args:
        address: Where they are, for people.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._logged_at = -math.inf

    def log(self, name: str, since: float, error: TransientError | None) -> None:
        """That nothing was heard of the lock *name* since an instant, if that is to be told now."""
        now = clock.now()
        was_logged = since <= self._logged_at or now < self._logged_at + _OUTAGE_LOG_INTERVAL_S
        if now < since + OUTAGE_LOG_DELAY_S or was_logged:
            return
        self._logged_at = now
        _log.warning(
            "Still waiting for lock %r after a %.0f s outage of %s: %s",
            name,
            now - since,
            self._address,
            error,
            extra={"lock_name": name},
        )


class AcquireContext(Protocol):
    """The session, as far as a wait needs it."""

    backend: Backend
    outage_logger: OutageLogger

    def create_acquisition(self, name: str, policy: LockPolicy) -> Acquisition:
        """One with an owner token of its own."""

    def check_self_deadlock(self, acquire_loop: AcquireLoop, current_value: str) -> None:
        """Return unless *acquire_loop*, which was refused, would wait for its own task for ever."""


class AcquireLoop:
    """One acquisition until it is granted or given up: its end, its patience, and what it tells."""

    # What most acquisitions never change stands here, and costs them nothing.
    has_waited = False  # The first attempt did not get the lock.
    _is_closed = False
    _wakeup_pending = False  # Something changed: ask at once.
    _wakeup: asyncio.Future[None] | None = None
    _last_refusal: Refused | None = None
    _last_error: TransientError | None = None  # Why the last try was not answered.
    _outage_started_at: float | None = None  # The first try after the last answer.
    _consecutive_failures = 0  # In a row.
    _warned = False

    def __init__(
        self,
        context: AcquireContext,
        name: str,
        policy: LockPolicy,
        options: ResolvedOptions,
        wait_timeout: float | None,
    ) -> None:
        self._context = context
        self._backend = context.backend
        self.policy = policy
        self.acquisition = context.create_acquisition(name, policy)
        self._options = options
        self._timings = clock.get_timings(options.ttl)
        self._is_single_attempt = wait_timeout == 0
        self._started_at = self._last_response_at = clock.now()
        if wait_timeout is None:
            self._deadline = math.inf
        else:  # One try has the time of a request: another is made in it where nobody answered.
            self._deadline = self._started_at + (wait_timeout or options.request_timeout)

    @property
    def waits_indefinitely(self) -> bool:
        """Whether it has no end of its own."""
        return self._deadline == math.inf

    async def run(self) -> Granted:
        """Ask, sleep, ask; bounded by the wait's end, or by silence of the servers.

        Raises:
            LockTimeout, ServerUnreachable: Not got in time.
            NotAllowedError, WrongLockTypeError: Waiting is no use.
            RuntimeError: The client was closed; or two nodes of a quorum are one server.
        """
        self._register_waiter()
        is_last_attempt = False
        while True:
            sent_at = clock.now()
            response: Granted | Refused | TransientError
            try:
                response = await self._attempt(sent_at)
            except TransientError as error:
                response = error
            if granted := self._handle_result(response, sent_at):
                return granted
            # Without an end, an answer makes the wait go on, however long the silence was.
            if is_last_attempt and (self._deadline < math.inf or self._is_timed_out()):
                raise self._make_final_error()
            # One try was asked for: it was answered, or could not be made, or has used its time up.
            if self._is_single_attempt and (
                self._last_error is None or not self.acquisition.was_sent or self._is_timed_out()
            ):
                raise self._make_final_error()
            self._raise_if_closed()
            self.has_waited = True
            await self._sleep()
            is_last_attempt = self._is_timed_out()

    def _register_waiter(self) -> None:
        """Before the first try."""

    def _attempt(self, now: float) -> Awaitable[Granted | Refused]:
        self._wakeup_pending = False
        remaining = self._deadline - now
        return self._backend.acquire(
            self.acquisition,
            ttl_ms=self._timings.ttl_ms,
            waiter_ttl_ms=0 if self._is_single_attempt else self._timings.waiter_ttl_ms,
            timeout=min(
                self._options.request_timeout,
                remaining if remaining > 0 else LAST_ATTEMPT_TIMEOUT_S,
            ),
        )

    def _handle_result(
        self, response: Granted | Refused | TransientError, sent_at: float
    ) -> Granted | None:
        """What a try says about the wait."""
        if isinstance(response, Granted):
            if response.deadline > clock.now():
                return response
            response = LATE_GRANT_ERROR
        if isinstance(response, Refused):
            self.policy.on_refused(response)
            if self._last_refusal is None and not self._is_single_attempt:
                self._on_first_refusal(response)
            self._last_refusal, self._last_response_at = response, sent_at
            self._outage_started_at = self._last_error = None
            self._consecutive_failures = 0
            return None
        self._last_error = response
        self._consecutive_failures += 1
        # Nodes of a quorum that say different things are not silent.
        is_undecided = isinstance(response, NoMajorityError) and response.outcome == "undecided"
        self._outage_started_at = None if is_undecided else self._outage_started_at or sent_at
        return None

    def _on_first_refusal(self, refused: Refused) -> None:
        """It was refused for the first time."""
        self._context.check_self_deadlock(self, refused.value)

    def _compute_delay(self) -> float:
        """Seconds until the next try."""
        raise NotImplementedError

    def _make_final_error(self) -> LockTimeout | ServerUnreachable:
        name, refused, error = self.acquisition.name, self._last_refusal, self._last_error
        if refused is not None and (error is None or not self._is_response_stale):
            return make_timeout_error(name, refused, clock.now() - self._started_at)
        outage_s = clock.now() - self._last_response_at
        duration = f" for {outage_s:.1f} s" if outage_s >= 0.1 else ""
        return (error or LATE_GRANT_ERROR).to_public_error(
            f"Cannot acquire lock {name!r}: server unavailable{duration}", name=name
        )

    def close(self) -> None:
        """The client closes: stop waiting."""
        self._is_closed = True
        self._interrupt_sleep()

    def _interrupt_sleep(self) -> None:
        if self._wakeup is not None:
            wake(self._wakeup)

    @property
    def _should_skip_sleep(self) -> bool:
        return self._is_closed

    async def _sleep(self) -> None:
        """Between two tries: until woken, for one pause at most, never beyond the end."""
        delay = min(self._compute_delay(), self._deadline - clock.now())
        if self._should_skip_sleep or delay <= 0:
            return
        self._warn_if_waiting_long()
        self._wakeup = asyncio.get_running_loop().create_future()
        await sleep(self._wakeup, delay)

    def _raise_if_closed(self) -> None:
        if self._is_closed:
            raise make_closed_error(self.acquisition.name)

    def _is_timed_out(self) -> bool:
        if self._deadline < math.inf:
            return clock.now() >= self._deadline
        if self._outage_started_at is None or self._options.is_standby:
            return False
        return clock.now() - self._outage_started_at >= MAX_OUTAGE_S

    @property
    def _is_response_stale(self) -> bool:
        """Whether the last answer is too old to report. Only silence ends a wait without an end."""
        max_age_s = self._options.request_timeout + clock.compute_poll_interval(
            self._timings.waiter_ttl_s
        )
        return self._deadline == math.inf or clock.now() - self._last_response_at > max_age_s

    def _warn_if_waiting_long(self) -> None:
        """Once: about a key that will never expire, a wait that has become long, or silence."""
        name = self.acquisition.name
        if self._outage_started_at is not None:
            self._context.outage_logger.log(name, self._outage_started_at, self._last_error)
            return
        if self._warned:
            return
        waited_s = 0.0 if self._options.is_standby else clock.now() - self._started_at
        if self._last_error is None and self._last_refusal is not None:
            self._warned = log_long_wait(name, self._last_refusal, waited_s)
        elif waited_s > MAX_OUTAGE_S:
            self._warned = True
            _log.warning(
                "Still waiting for lock %r after %.0f s: %s",
                name,
                waited_s,
                self._last_error,
                extra={"lock_name": name, "lock_waited": waited_s},
            )


class QueuedAcquireLoop(AcquireLoop):
    """Waits in the queue: polls until it is handed the lock, or takes it in its turn."""

    _backend: SupportsQueue
    _backoff_count = 0

    def wake(self) -> None:
        """Poll now, or right after the poll in flight, whose reply may predate this wake-up."""
        self._wakeup_pending = True
        # Trouble has its own pace: a server that drops every connection must not be stormed.
        if self._consecutive_failures == 0:
            self._interrupt_sleep()

    def _register_waiter(self) -> None:
        if not self._is_single_attempt:
            self._backend.add_waiter(self.acquisition.token, self)

    def _on_first_refusal(self, refused: Refused) -> None:
        super()._on_first_refusal(refused)
        if self._options.retry is None:
            self._backend.subscribe(self.acquisition.token)

    def _compute_delay(self) -> float:
        """Seconds until the next poll, unless something wakes us."""
        max_delay, is_standby = (
            clock.compute_poll_interval(self._timings.waiter_ttl_s),
            self._options.is_standby,
        )
        if is_standby:
            max_delay = min(max_delay, _STANDBY_POLL_INTERVAL_S)
        if self._consecutive_failures:
            return min(
                max_delay, DEFAULT_BACKOFF.pause(self._consecutive_failures - 1, random.random())
            )
        if self._options.retry is not None or not self._backend.is_subscribed:
            self._backoff_count += 1
            delay = min(
                max_delay,
                (self._options.retry or DEFAULT_BACKOFF).pause(
                    self._backoff_count - 1, random.random()
                ),
            )
        else:
            delay = clock.apply_jitter(max_delay, random.random())
        refused = self._last_refusal
        # Of those who stand by, whoever asks first at that time wakes the head.
        if refused and refused.ttl_left is not None and (refused.queue_position == 0 or is_standby):
            delay = min(delay, refused.ttl_left + _EXPIRY_SLACK_S)
        return delay

    @property
    def _should_skip_sleep(self) -> bool:
        return self._is_closed or (self._wakeup_pending and not self._consecutive_failures)


class RetryAcquireLoop(AcquireLoop):
    """Tries until one is granted; the release of each is sent before the next begins.

    A try that got a minority keeps the others from a majority, until it is released.
    """

    _backoff_count = 0

    async def _sleep(self) -> None:
        await self._release_attempt()
        await super()._sleep()
        self._raise_if_closed()

    def _compute_delay(self) -> float:
        """A random pause, which keeps two who split the votes from doing so again."""
        self._backoff_count += 1
        return (self._options.retry or DEFAULT_BACKOFF).pause(
            self._backoff_count - 1, random.random()
        )

    async def _release_attempt(self) -> None:
        """Give back what a minority granted; the next try has another token."""
        # Where nobody answers it stands until its ttl is over: there is no more to be done.
        timeout = min(
            self._options.request_timeout, max(LAST_ATTEMPT_TIMEOUT_S, self._deadline - clock.now())
        )
        with contextlib.suppress(TransientError):
            await self._backend.release(self.acquisition, timeout=timeout)
        self.acquisition = self._context.create_acquisition(self.acquisition.name, self.policy)


def make_timeout_error(name: str, refused: Refused, waited_s: float) -> LockTimeout:
    """What a waiter gets who was refused until the end."""
    holder = tokens.describe_holder(refused.value)
    hint = ""
    if tokens.is_cooldown(refused.value) and refused.ttl_left is not None:
        hint = f"; in cooldown for another {refused.ttl_left:.1f} s; `aiodlock break` ends it"
    return LockTimeout(
        f"Timed out acquiring lock {name!r} after {round(waited_s, 2):g} s "
        f"(held by {_annotate_holder(holder)}, {refused.waiters} waiting{hint})",
        name=name,
        holder=holder,
        ttl_left=refused.ttl_left,
        waiters=refused.waiters,
    )


def log_long_wait(name: str, refused: Refused, waited_s: float) -> bool:
    """Whether there was something to tell, in the log."""
    if refused.ttl_left is not None and waited_s <= MAX_OUTAGE_S:
        return False
    holder, ttl_left = tokens.describe_holder(refused.value), refused.ttl_left
    remaining = "without a TTL" if ttl_left is None else f"with {ttl_left:.1f} s left"
    if refused.is_guarded:
        remaining = "until its guarded transaction ends (see `aiodlock show`)"
    _log.warning(
        "Still waiting for lock %r after %.0f s: held by %s %s",
        name,
        waited_s,
        _annotate_holder(holder),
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


def _annotate_holder(holder: str) -> str:
    """For a process that `aiodlock run` started, and that may wait for its own end."""
    is_parent_process = holder in os.environ.get("AIODLOCK_HOLDERS", "").split()
    return f"the parent `aiodlock run` process {holder}" if is_parent_process else holder


def make_closed_error(name: str) -> RuntimeError:
    """What a waiter gets whose client closes."""
    return RuntimeError(f"The client was closed while waiting for lock {name!r}")


async def sleep(wakeup: asyncio.Future[None], delay: float) -> None:
    """For *delay* seconds, or until *wakeup* is roused."""
    timer = asyncio.get_running_loop().call_later(delay, wake, wakeup)
    try:
        await wakeup
    finally:
        timer.cancel()


def wake(wakeup: asyncio.Future[None]) -> None:
    if not wakeup.done():
        wakeup.set_result(None)
