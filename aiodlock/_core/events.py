"""One acquisition from its first request to its end, as the log and an observer are told of it.

What a user is told of locks while they run: events, each given to a method of an observer.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import sys
from dataclasses import dataclass
from typing import Final, Literal

from . import clock, tokens
from .errors import CachedResultFound, LockTimeout, LostReason, ServerUnreachable
from .tasks import get_running_loop_or_none
from .tokens import Access

LockKind = Literal["lock", "reader", "writer", "semaphore"]
Outcome = Literal["timeout", "unreachable", "cancelled", "closed", "cached", "error"]


@dataclass(frozen=True, slots=True)
class LockEvent:
    """What one acquisition had come to when something happened to it.

    Args:
        acquisition: A number that all events of one acquisition share; unique in this process.
        name: What is locked.
        kind: What it was locked with: "lock", "reader", "writer" or "semaphore".
        holder: Who acquires or holds: this client's `<label>:<client id>`.
        fencing_token: None until it is acquired, and over a quorum without fencing.
        waited: Seconds since the acquisition began; once it is acquired, those that it took.
        held_for: Seconds since it was acquired; those that it was held, once that is over.
        remaining: Seconds for which the lease may still be relied on; 0 where there is none.
    """

    acquisition: int
    name: str
    kind: LockKind
    holder: str
    fencing_token: int | None
    waited: float
    held_for: float
    remaining: float


@dataclass(frozen=True, slots=True)
class NotAcquiredEvent(LockEvent):
    """The end of an acquisition that came to nothing.

    Args:
        outcome: "timeout": held by another until then (also where `try_acquire` returns None).
            "unreachable": no usable answer. "cancelled": so was the caller. "closed": so was the
            client. "cached": `once` found a result, and needs no lock. "error": anything else.
        error: What came out of the acquisition.
    """

    outcome: Outcome
    error: BaseException


@dataclass(frozen=True, slots=True)
class LostEvent(LockEvent):
    """The end of a lease that was not released.

    Args:
        reason: Why. EXPIRED also where a lease was thrown away, since nothing extends it.
    """

    reason: LostReason


@dataclass(frozen=True, slots=True)
class JobFailedEvent(LockEvent):
    """A run of a job that came to nothing, while its lease stood.

    Args:
        error: What the work raised; a `TimeoutError` where it took longer than `max_hold`.
    """

    error: BaseException


class Observer:
    """Told what happens to every lock of a client: `LockClient(..., observer=...)`.

    Make a class of it with the methods that you need; here they do nothing. Each acquisition
    begins with `waiting`, which `acquired` or `not_acquired` ends; `acquired` is followed by any
    number of `extended` or `at_risk`, then ended by `released` or `lost`. Entering a reentrant
    lease again is no acquisition; `LockClient.all` makes one for each name, `LockClient.run` one
    for each run.

    They are called in the event loop, so they must not block. `waiting`, `acquired` and
    `not_acquired` run in the task that acquires, with its context variables; the others in any
    task, also in that which extends all leases: they must not cancel it. What they raise changes
    nothing for the lock; it is logged, once for each method and client. Nothing is told once the
    loop has ended, or in a forked child.
    """

    def waiting(self, event: LockEvent) -> None:
        """An acquisition begins; also one that will get the lock at once."""

    def acquired(self, event: LockEvent) -> None:
        """It was granted; the lease begins."""

    def not_acquired(self, event: NotAcquiredEvent) -> None:
        """It was not granted, and ends."""

    def extended(self, event: LockEvent) -> None:
        """The lease lasts longer; where it was at risk, it is so no more."""

    def at_risk(self, event: LockEvent) -> None:
        """An extension failed: without another one it is lost in `event.remaining` seconds."""

    def job_failed(self, event: JobFailedEvent) -> None:
        """The work of `LockClient.run` raised; the lease is then released."""

    def lost(self, event: LostEvent) -> None:
        """The lease ended, and its holder did not end it."""

    def released(self, event: LockEvent) -> None:
        """Its holder gave it up; `event.held_for` is until then, not until the server's answer."""


OBSERVER_METHODS: Final = tuple(name for name in vars(Observer) if not name.startswith("_"))
"""What an observer can be told, by the names of its methods."""


def validate_observer(observer: object) -> Observer | None:
    """*observer* if it can be told."""
    if observer is None:
        return None
    if not isinstance(observer, Observer):
        raise TypeError(f"observer must be an aiodlock.Observer or None; got {observer!r}")
    for method in OBSERVER_METHODS:
        if inspect.iscoroutinefunction(getattr(observer, method)):
            raise TypeError(f"Observer methods must be synchronous, but {method}() is async")
    return observer


_log = logging.getLogger("aiodlock")

_LOCK_KIND_BY_ACCESS: Final[dict[Access | None, LockKind]] = {
    None: "lock",
    "reading": "reader",
    "writing": "writer",
    "permit": "semaphore",
}

_acquisition_ids: Final = itertools.count(1)


class EventDispatcher:
    """Who is told about the locks of one client: its observer, and the log at DEBUG."""

    def __init__(self, observer: Observer | None) -> None:
        self._observer = observer
        self._failed_methods: set[str] = set()  # Methods; bound: as many as an observer has.

    def start_tracking(
        self, name: str, token_suffix: str, holder: str
    ) -> AcquisitionTracker | None:
        """An acquisition, told to whoever listens; None where nobody does: no event is made.

        Args:
            name: What is locked.
            token_suffix: Of its owner tokens, which says of what kind the lock is.
            holder: Who acquires.
        """
        if self._observer is None and not _log.isEnabledFor(logging.DEBUG):
            return None
        return AcquisitionTracker(
            self, name, _LOCK_KIND_BY_ACCESS[tokens.parse_access(token_suffix)], holder
        )

    def emit(self, method: str, event: LockEvent) -> None:
        """Whatever an observer makes of it, its lock goes on."""
        if method != "lost" and _log.isEnabledFor(logging.DEBUG):  # A loss has a record already.
            _log.debug(
                "%s: %r", method.replace("_", " "), event.name, extra=_build_log_fields(event)
            )
        if self._observer is None:
            return
        try:
            getattr(self._observer, method)(event)
        except (Exception, asyncio.CancelledError):
            if method not in self._failed_methods:
                self._failed_methods.add(method)
                _log.exception(
                    "Observer method %s() failed; lock %r is not affected "
                    "(logged once per method and client)",
                    method,
                    event.name,
                    extra=_build_log_fields(event),
                )


class AcquisitionTracker:
    """Tells of one acquisition: its beginning, its end, and what happens in between."""

    def __init__(self, dispatcher: EventDispatcher, name: str, kind: LockKind, holder: str) -> None:
        self._dispatcher = dispatcher
        self._loop = asyncio.get_running_loop()
        self._name = name
        self._kind = kind
        self._holder = holder
        self._acquisition_id = next(_acquisition_ids)
        self._fencing_token: int | None = None
        self._started_at = clock.now()
        self._acquired_at: float | None = None
        self._released_at: float | None = None
        self._is_finished = False
        dispatcher.emit("waiting", LockEvent(*self._build_event_args()))

    def on_acquired(self, fencing_token: int | None, remaining: float) -> None:
        self._fencing_token = fencing_token
        self._acquired_at = clock.now()
        self._dispatcher.emit("acquired", LockEvent(*self._build_event_args(remaining)))

    def on_not_acquired(self, error: BaseException, *, is_closing: bool) -> None:
        outcome = _classify_outcome(error, is_closing=is_closing)
        self._emit_final(
            "not_acquired", NotAcquiredEvent(*self._build_event_args(), outcome, error)
        )

    def on_extended(self, remaining: float) -> None:
        self._dispatcher.emit("extended", LockEvent(*self._build_event_args(remaining)))

    def on_at_risk(self, remaining: float) -> None:
        self._dispatcher.emit("at_risk", LockEvent(*self._build_event_args(remaining)))

    def on_job_failed(self, error: BaseException, remaining: float) -> None:
        self._dispatcher.emit(
            "job_failed", JobFailedEvent(*self._build_event_args(remaining), error)
        )

    def on_lost(self, reason: LostReason) -> None:
        self._emit_final("lost", LostEvent(*self._build_event_args(), reason))

    def on_release_started(self) -> None:
        """It is held no more, and will be told when the server has answered."""
        self._released_at = clock.now()

    def on_released(self) -> None:
        self._emit_final("released", LockEvent(*self._build_event_args()))

    def _build_event_args(
        self, remaining: float = 0.0
    ) -> tuple[int, str, LockKind, str, int | None, float, float, float]:
        """What every event has."""
        now = self._released_at or clock.now()
        acquired_at = self._acquired_at
        return (
            self._acquisition_id,
            self._name,
            self._kind,
            self._holder,
            self._fencing_token,
            (now if acquired_at is None else acquired_at) - self._started_at,
            0.0 if acquired_at is None else now - acquired_at,
            remaining,
        )

    def _emit_final(self, method: str, event: LockEvent) -> None:
        """Once; never outside of the loop: in a forked child, or when the loop has ended."""
        if self._is_finished:
            return
        self._is_finished = True
        if get_running_loop_or_none() is not self._loop:
            return
        if isinstance(sys.exception(), GeneratorExit):
            # The garbage collector may have interrupted anything: the observer, with its own locks.
            self._loop.call_soon(self._dispatcher.emit, method, event)
        else:
            self._dispatcher.emit(method, event)


def _classify_outcome(error: BaseException, *, is_closing: bool) -> Outcome:
    if isinstance(error, LockTimeout):
        return "timeout"
    if isinstance(error, ServerUnreachable):
        return "unreachable"
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        return "cancelled"
    if isinstance(error, CachedResultFound):
        return "cached"
    return "closed" if is_closing else "error"


def _build_log_fields(event: LockEvent) -> dict[str, object]:
    """What a record carries; named so that it meets no attribute that others give to records."""
    return {
        "lock_name": event.name,
        "lock_kind": event.kind,
        "lock_holder": event.holder,
        "lock_fencing_token": event.fencing_token,
        "lock_acquisition": event.acquisition,
        "lock_waited": event.waited,
        "lock_held_for": event.held_for,
    }
