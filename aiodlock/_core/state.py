"""The state and deadline of a lease. Performs no I/O, and is private to `LeaseController`."""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple

from . import clock
from .errors import LostReason
from .events import AcquisitionTracker

# A deadline that is noticed later than this was noticed late because the loop stood still.
_STALL_THRESHOLD_S: Final = 0.1

LeaseState = Literal["held", "at_risk", "lost", "released"]


class ExtendRequest(NamedTuple):
    """What an extension asks for; *is_last*: max_hold allows no longer one."""

    ttl_ms: int
    is_last: bool


class LeaseStateMachine:
    """All changes of a lease's state, and why they happen."""

    tracker: AcquisitionTracker | None = None
    """Told of them, where somebody listens; of a release when it is answered."""
    state: LeaseState = "held"
    reason: LostReason | None = None
    is_active = True
    """Whether it was neither lost nor released, as far as anybody noticed."""
    max_hold_reached = False
    """Whether the last extension that `max_hold` allows has been granted."""
    is_rejected = False
    """Whether the server reported that the lock is no longer owned by this lease."""
    _extension_pending = False  # An extension went out, and none was answered since.

    def __init__(self, deadline: float, auto_extend: bool, max_hold: float | None) -> None:
        self._max_hold_deadline = math.inf if max_hold is None else clock.now() + max_hold
        self._confirmed_deadline = deadline
        self.deadline = deadline if max_hold is None else min(deadline, self._max_hold_deadline)
        """Instant on our clock until which the lease may be believed in."""
        self._auto_extend = auto_extend

    @property
    def remaining(self) -> float:
        """Seconds to the deadline; negative after it."""
        return self.deadline - clock.now()

    def begin_extension(self, ttl: float) -> ExtendRequest:
        """Begin an extension, cut so that the key ends at grant + max_hold."""
        self._extension_pending = True
        max_ttl = self._max_hold_deadline - clock.now()
        if ttl <= max_ttl:
            return ExtendRequest(clock.to_milliseconds(ttl), is_last=False)
        return ExtendRequest(max(1, math.floor(max_ttl * 1000)), is_last=True)

    def complete_extension(self, deadline: float, *, is_last: bool) -> None:
        """Record a successful extension. The deadline never moves backward."""
        self._extension_pending = False
        self.max_hold_reached = self.max_hold_reached or is_last
        self._confirmed_deadline = max(self._confirmed_deadline, deadline)
        self.deadline = min(self._confirmed_deadline, self._max_hold_deadline)
        if self.state == "at_risk":
            self.state = "held"
        if self.tracker is not None and self.is_active:
            self.tracker.on_extended(self.remaining)

    def mark_at_risk(self) -> None:
        """An extension failed, or was not answered."""
        if self.state == "held":
            self.state = "at_risk"
            if self.tracker is not None:
                self.tracker.on_at_risk(self.remaining)

    def mark_lost(self, reason: LostReason) -> bool:
        """Whether that is news."""
        if not self.is_active:
            return False
        self.state, self.reason, self.is_active = "lost", reason, False
        if self.tracker is not None:
            self.tracker.on_lost(reason)
        return True

    def mark_released(self) -> bool:
        """Whether that is news."""
        if not self.is_active:
            return False
        self.state, self.is_active = "released", False
        if self.tracker is not None:
            self.tracker.on_release_started()
        return True

    def on_release_rejected(self, current_value: str | None) -> None:
        """The release found *current_value* in the key: it was lost before, unnoticed.

        After the deadline that proves nothing, for the key may have run out since the body ended.
        """
        if self.state == "released" and self.remaining > 0:
            self.state, self.reason = "lost", self.classify_loss(current_value)

    def on_extend_rejected(self, current_value: str | None) -> LostReason:
        """Record that the lock now stores `current_value`, and return the reason for the loss."""
        self.is_rejected = True
        return self.classify_loss(current_value)

    def classify_loss(self, current_value: str | None) -> LostReason:
        """Why *current_value* (None: nothing) is in the key, in place of our value."""
        if current_value is not None:
            return LostReason.STOLEN
        return LostReason.DELETED if self.remaining > 0 else LostReason.EXPIRED

    def classify_expiry(self) -> LostReason:
        """Return why the deadline passed, judging by what was in progress at the time."""
        if self.max_hold_reached or self._max_hold_deadline <= self._confirmed_deadline:
            return LostReason.MAX_HOLD
        if not self._auto_extend and not self._extension_pending:
            return LostReason.EXPIRED
        if self._extension_pending and -self.remaining <= _STALL_THRESHOLD_S:
            return LostReason.UNREACHABLE
        return LostReason.LOOP_STALLED
