"""The script calls of leases that are handed over, and of runs whose result is kept."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from ..._core.backend import (
    Acquisition,
    Granted,
    HandOverRequest,
    LeaseRef,
    OnceAcquisition,
    OnceResult,
    Refused,
    TicketAcquisition,
)
from ..._core.errors import CachedResultFound, LeaseLostError, LostReason
from .commands import AcquireCall, ClientContext
from .connection.protocol import (
    LuaScript,
    ScriptCall,
    SimpleScriptCall,
    decode_text,
    pack_args,
    pack_bulk,
)
from .keys import build_channel_prefix

ADOPT: Final = LuaScript("adopt")
HAND_OVER: Final = LuaScript("hand_over", min_reply_length=2)
RUN_ONCE: Final = LuaScript("run_once")
STORE_RESULT: Final = LuaScript("store_result", min_reply_length=2)


class _ExtraArgAcquireCall(AcquireCall):
    """An acquire with one key, or one argument, more."""

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        count, packed = super().encode_args(connection_id)
        return count + 1, packed


class AdoptCall(_ExtraArgAcquireCall):
    """Takes only what waits for this ticket."""

    _acquisition: TicketAcquisition

    def __init__(
        self,
        acquisition: TicketAcquisition,
        context: ClientContext,
        ttl_ms: int,
        waiter_ttl_ms: int,
    ) -> None:
        super().__init__(acquisition, context, ttl_ms, waiter_ttl_ms)
        self.script = ADOPT
        self._packed_args += pack_bulk(acquisition.ticket.value)

    def parse_reply(self, reply: list[Any]) -> Granted | Refused:
        """What *reply* says; a refusal is for good."""
        if reply[0] != 0:
            return super().parse_reply(reply)
        ticket = self._acquisition.ticket
        is_adopted = ticket.is_adopted_by(decode_text(reply[1]))
        self._acquisition.needs_release = bool(self._state.pending_connection_ids)
        raise LeaseLostError(
            name=self.name,
            fencing_token=ticket.fencing_token,
            reason=LostReason.ADOPTED if is_adopted else LostReason.EXPIRED,
        )


class RunOnceCall(_ExtraArgAcquireCall):
    """Takes the lock only where no result is kept."""

    def __init__(
        self, acquisition: OnceAcquisition, context: ClientContext, ttl_ms: int, waiter_ttl_ms: int
    ) -> None:
        super().__init__(acquisition, context, ttl_ms, waiter_ttl_ms)
        self.script = RUN_ONCE
        keys, trailing_args = self._state.keys, self._packed_args[len(self._state.packed_args) :]
        self._packed_args = pack_args("5", *keys, keys.result, acquisition.token) + trailing_args

    def is_valid_reply(self, reply: list[Any]) -> bool:
        is_result = len(reply) == 2 and reply[0] == 3 and type(reply[1]) is bytes
        return is_result or super().is_valid_reply(reply)

    def parse_reply(self, reply: list[Any]) -> Granted | Refused:
        """What *reply* says, if it is no result."""
        if reply[0] != 3:
            return super().parse_reply(reply)
        self._acquisition.needs_release = bool(self._state.pending_connection_ids)
        raise CachedResultFound(decode_text(reply[1]))


ACQUIRE_CALLS: Final[dict[type[Acquisition], Callable[..., AcquireCall]]] = {
    TicketAcquisition: AdoptCall,
    OnceAcquisition: RunOnceCall,
}
"""Those that differ."""


def build_end_lease_call(
    lease: LeaseRef, request: HandOverRequest | OnceResult, context: ClientContext
) -> ScriptCall:
    """What ends that grant in that way."""
    name, value = lease.acquisition.name, lease.value
    keys = context.get_keys(name)
    if isinstance(request, HandOverRequest):
        args = value, request.ticket, str(request.ticket_ttl_ms)
        return SimpleScriptCall(HAND_OVER, name, [keys.lock], *args)
    channel_prefix = build_channel_prefix(keys.lock.partition("{")[0])
    args = value, request.text, str(request.ttl_ms)
    return SimpleScriptCall(
        STORE_RESULT, name, [keys.lock, keys.queue, keys.result], *args, channel_prefix
    )
