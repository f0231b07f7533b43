"""Attempts, the record of one acquisition's requests and their outcomes. Does no I/O."""

import functools
from typing import Final

from ..base import clock
from ..errors import TransientError
from ..interface.messages import Refused
from .wait_status import ServerStatus

_LATE_GRANT_MESSAGE: Final = (
    "the lock was granted, but its TTL expired before the server's response arrived"
)


class Attempts:
    """What one acquisition has sent so far, and what came back. Only `AcquireLoop` writes to it.

    Attributes:
        count: The number of requests so far, including one that is in flight.
        first_sent_at: When the first request was sent.
        sent_at: When the latest request was sent.
        timeout_s: The timeout of the latest request.
        waiter_ttl_s: The TTL that the latest request asked for its queue entry, or 0 for no entry.
        last_refusal: The latest response that found the lock unavailable.
    """

    def __init__(self, started_at: float) -> None:
        self.count = 0
        self.first_sent_at = started_at
        self.sent_at = started_at
        self.timeout_s = 0.0
        self.waiter_ttl_s = 0.0
        self.last_refusal: Refused | None = None
        self._had_grace_period = False  # Whether a grace period followed the last response.

    @functools.cached_property
    def status(self) -> ServerStatus:
        """Whether the requests are failing. Created on first use, as a free lock needs none."""
        return ServerStatus(responded_at=self.first_sent_at)

    def begin(self) -> None:
        """Record that a request is sent now."""
        self.count += 1
        self.sent_at = clock.now()
        if self.count == 1:
            self.first_sent_at = self.sent_at

    def retract(self) -> None:
        """Stop counting the latest request, because the backend did not send it."""
        self.count -= 1

    def record_refusal(self, refused: Refused) -> None:
        """Record that the server has responded, and that the lock was unavailable."""
        self.last_refusal = refused
        self.status.record_response(self.sent_at)
        self._had_grace_period = False

    def record_late_grant(self, pause_message: str | None) -> None:
        """Record a grant that cannot be used. It counts as a failed request."""
        error = TransientError(_LATE_GRANT_MESSAGE)
        self.status.record_failure(error, self.sent_at, pause_message=pause_message)
        self._had_grace_period = False

    def record_end_of_grace_period(self) -> None:
        """Count a grace period as a response. Further periods in a row are part of an outage."""
        if not self._had_grace_period:
            self.status.record_response(clock.now())
        self._had_grace_period = True
