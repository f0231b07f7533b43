"""Calls to the procedure in `sql/entry.sql`, and the client state that they update."""

from __future__ import annotations

import asyncio
import functools
import string
from typing import Any, Final, TypeAlias
from urllib.parse import quote

from ..._core import clock, tokens
from ..._core.backend import Acquisition, OnceAcquisition, TicketAcquisition, TransientError
from ..._core.errors import NotAllowedError

CallResult: TypeAlias = list[Any] | NotAllowedError | TransientError

_TOMBSTONE_MS: Final = 60_000
# A request carries at most one payload that is larger than this, to keep requests fast.
_LARGE_PAYLOAD_BYTES: Final = 20_000
_UNESCAPED_CHARS: Final = string.punctuation.replace("%", " ")


@functools.lru_cache(maxsize=1024)
def build_key(prefix: str, name: str) -> str:
    """Return a lock's row key. It is ASCII without NUL, so any database encoding accepts it."""
    return quote(f"{prefix}{{{name}}}", _UNESCAPED_CHARS, errors="surrogatepass")


class ProcedureCall:
    """One call in a batch. The meaning of `duration_ms` and `payload` depends on `operation`."""

    owner = holder_slot = ""  # `holder_slot` is the `seat` column in `sql/tables.sql`.
    secondary_ms = 0  # The waiter TTL of an acquire call, or the tombstone TTL of a release.
    timeout_message = "request timed out"

    def __init__(
        self,
        operation: str,
        prefix: str,
        name: str,
        duration_ms: int = 0,
        payload: str | None = None,
    ) -> None:
        self.operation, self.name, self.key = operation, name, build_key(prefix, name)
        self.duration_ms, self.payload = duration_ms, payload
        self.is_large = len(payload or "") > _LARGE_PAYLOAD_BYTES
        self.future: asyncio.Future[CallResult] = asyncio.Future()

    def prepare_row(self) -> list[str | None]:
        """Return the call's arguments. Runs just before sending, when no request is in flight."""
        durations = str(self.duration_ms), str(self.secondary_ms)
        return [self.operation, self.key, self.owner, self.holder_slot, *durations, self.payload]

    def on_skipped(self) -> None:
        """Record that the server skipped the call because its row was locked. It had no effect."""
        self.timeout_message = "the lock's row in aiodlock_lease is locked by another transaction"

    def on_reply(self, reply: list[Any]) -> None:
        """Handle the server's reply, even if the caller has stopped waiting."""
        self.resolve(reply)

    def resolve(self, result: CallResult) -> None:
        if not self.future.done():
            self.future.set_result(result)


class AcquisitionState:
    """Counts an acquisition's unanswered acquire calls and the releases that were sent."""

    pending_acquires = 0
    release_count = 0


class AcquisitionCall(ProcedureCall):
    """A call for one acquisition. If `value` is given, the call applies only to that grant."""

    def __init__(
        self,
        operation: str,
        prefix: str,
        acquisition: Acquisition[AcquisitionState],
        value: str | None = None,
        duration_ms: int = 0,
        payload: str | None = None,
    ) -> None:
        super().__init__(operation, prefix, acquisition.name, duration_ms, payload)
        self.owner = value or acquisition.token
        self.holder_slot = acquisition.token if acquisition.is_shared else ""
        self.acquisition = acquisition
        self.state = acquisition.backend_state = acquisition.backend_state or AcquisitionState()


class AcquireCall(AcquisitionCall):
    """An acquire call. If it gets no reply, it may still reach the server after the release."""

    sent_at = 0.0

    def __init__(
        self,
        prefix: str,
        acquisition: Acquisition[AcquisitionState],
        ttl_ms: int,
        waiter_ttl_ms: int,
    ) -> None:
        super().__init__("acquire", prefix, acquisition, duration_ms=ttl_ms)
        self.secondary_ms = waiter_ttl_ms
        if isinstance(acquisition, TicketAcquisition):
            self.payload = acquisition.ticket.value
        elif isinstance(acquisition, OnceAcquisition):
            self.payload = "result"

    def prepare_row(self) -> list[str | None]:
        self.sent_at = clock.now()
        self.acquisition.was_sent = self.acquisition.needs_release = True
        self.state.pending_acquires += 1
        return super().prepare_row()

    def on_skipped(self) -> None:
        self.state.pending_acquires -= 1
        super().on_skipped()

    def on_reply(self, reply: list[Any]) -> None:
        self.state.pending_acquires -= 1
        is_stored = reply[0] == "ours" or (reply[0] == "refused" and self.secondary_ms > 0)
        self.acquisition.needs_release = is_stored or self.state.pending_acquires > 0
        super().on_reply(reply)


class ReleaseCall(AcquisitionCall):
    """A release call. Leaves a tombstone if a delayed acquire call may still arrive."""

    def __init__(
        self, prefix: str, acquisition: Acquisition[AcquisitionState], cooldown_until: float | None
    ) -> None:
        super().__init__("release", prefix, acquisition)
        self._cooldown_until = cooldown_until

    def prepare_row(self) -> list[str | None]:
        self.state.release_count += 1
        self.secondary_ms = _TOMBSTONE_MS if self.state.pending_acquires else 0
        if self._cooldown_until is not None:
            self.duration_ms = max(0, clock.to_milliseconds(self._cooldown_until - clock.now()))
            self.payload = tokens.make_cooldown_token(self.owner)
        return super().prepare_row()

    def on_skipped(self) -> None:
        self.state.release_count -= 1
        super().on_skipped()
