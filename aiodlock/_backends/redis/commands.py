"""Encode calls to the Lua scripts, and validate and parse their replies.

Covers exclusive locks, shared locks (read-write locks and semaphores), hand-over and cached
results. The scripts in `lua/` document their arguments and replies.

A call can be sent more than once, as a retry or as a hedged request. Each of these is a "copy".
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import NoneType
from typing import Any, Final

from ..._core import clock, tokens
from ..._core.backend import (
    Acquisition,
    Granted,
    LeaseRef,
    OnceAcquisition,
    OnceResult,
    Refused,
    Released,
    TicketAcquisition,
)
from ..._core.errors import CachedResultFound, LeaseLostError, LostReason
from .connection.protocol import (
    LuaScript,
    ScriptCall,
    SimpleScriptCall,
    decode_optional_text,
    decode_text,
    pack_args,
    pack_bulk,
    parse_pttl,
)
from .keys import LockKeys, build_channel_prefix, build_keys

ACQUIRE: Final = LuaScript("acquire")
RELEASE: Final = LuaScript("release")
RELEASE_WITH_COOLDOWN: Final = LuaScript("release_with_cooldown")
DISCARD: Final = LuaScript("discard", min_reply_length=2)
CONFIRM: Final = LuaScript("confirm", min_reply_length=2)
SHARED_ACQUIRE: Final = LuaScript("shared_acquire")
SHARED_RELEASE: Final = LuaScript("shared_release")
SHARED_DISCARD: Final = LuaScript("shared_discard")

# A refusal has this value in place of the remaining TTL if the script reached its work limit, for
# example while removing expired waiters. The call must then be repeated.
CLEANUP_INCOMPLETE: Final = -2

# An acquire or release sends the key count, four keys and four arguments. Shared locks add one key.
_BASE_ARG_COUNT: Final = 1 + 4 + 4
_REFUSAL_TYPES: Final = (int, bytes, int, int, int)
_PACKED_FLAGS: Final = {False: pack_bulk("0"), True: pack_bulk("1")}
READ_FLAG: Final = pack_bulk("r")


class AcquisitionState:
    """The state of an acquisition on one server.

    Attributes:
        packed_args: The encoded keys and owner token that its calls start with.
        pending_connection_ids: The connections with an unanswered acquire request. Such a request
            can still arrive after a release that was sent on another connection.
        release_count: The number of release requests sent.
    """

    release_count = 0

    def __init__(self, keys: LockKeys, packed_args: bytes) -> None:
        self.keys = keys
        self.packed_args = packed_args
        self.pending_connection_ids: list[int] = []


def noop(*_: object) -> None:
    """Ignore all arguments. Used as a default callback."""


class ClientContext:
    """The key prefix, encoded arguments and callbacks that all of a client's calls share.

    Args:
        on_holder_seen: Called with the lock value when an acquire is refused.
        on_release: Called after a release with a status and the holder's lock value or owner token.
            The status is 0 if another owner already held the lock, and nonzero after a hand-off.
    """

    def __init__(
        self,
        prefix: str,
        client_id: str,
        *,
        on_holder_seen: Callable[[str], None] = noop,
        on_release: Callable[[int, str], None] = noop,
    ) -> None:
        self.on_holder_seen = on_holder_seen
        self.on_release = on_release
        self.packed_channel_prefix = pack_bulk(build_channel_prefix(prefix))
        self.packed_identity = self.packed_channel_prefix + pack_bulk(client_id)
        self._prefix = prefix

    def get_keys(self, name: str) -> LockKeys:
        return _pack_keys(self._prefix, name, is_shared=False)[0]

    def get_state(self, acquisition: Acquisition[AcquisitionState]) -> AcquisitionState:
        """Return the state of `acquisition`, creating it on first use."""
        state = acquisition.backend_state
        if state is None:
            keys, packed = _pack_keys(self._prefix, acquisition.name, acquisition.is_shared)
            state = acquisition.backend_state = AcquisitionState(
                keys, packed + pack_bulk(acquisition.token)
            )
        return state


class AcquireCall(ScriptCall):
    """Acquires a lock or joins its queue.

    The call is idempotent, but a delayed copy could acquire the lock after the release. The
    connection of each unanswered copy is recorded, so that the release can leave a tombstone.
    """

    acquires_lock = True

    def __init__(
        self,
        acquisition: Acquisition[AcquisitionState],
        context: ClientContext,
        ttl_ms: int,
        waiter_ttl_ms: int,
    ) -> None:
        self._state = state = context.get_state(acquisition)
        self.script = SHARED_ACQUIRE if acquisition.is_shared else ACQUIRE
        self.name, self.key = acquisition.name, state.keys.lock
        self._packed_args = (
            state.packed_args + _pack_ttls(ttl_ms, waiter_ttl_ms) + context.packed_channel_prefix
        )
        # A waiter's requests stay on one connection to keep their order. Its next poll is the
        # retry.
        self.can_hedge = waiter_ttl_ms == 0
        self.sent_at = 0.0
        self._ttl_ms = ttl_ms
        self._acquisition = acquisition
        self._context = context

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        count = _BASE_ARG_COUNT + self._acquisition.is_shared
        # On a quorum, the writer can downgrade before this call is sent to a slow node.
        if self._acquisition.is_downgraded:
            return count + 1, self._packed_args + READ_FLAG
        return count, self._packed_args

    def is_valid_reply(self, reply: list[Any]) -> bool:
        match reply:
            case [1, fencing_token, remaining_ms, already_held]:
                return type(fencing_token) is type(remaining_ms) is type(already_held) is int
            case [0, *_]:
                return tuple(map(type, reply)) == _REFUSAL_TYPES
        return reply == [-1]

    def on_sent(self, connection_id: int) -> None:
        self._state.pending_connection_ids.append(connection_id)
        self._acquisition.was_sent = self._acquisition.needs_release = True
        # Measure the lease from the first copy, which may be the one that acquired the lock.
        if not self.sent_at:
            self.sent_at = clock.now()

    def on_reply(self, connection_id: int, reply: Any) -> None:
        self._state.pending_connection_ids.remove(connection_id)
        if isinstance(reply, list) and reply[0] == 0:
            self._context.on_holder_seen(decode_text(reply[1]))

    def parse_reply(self, reply: list[Any]) -> Granted | Refused:
        if reply[0] == 1:
            value = tokens.format_value(self._acquisition.token, reply[1])
            return Granted(value, reply[1], clock.compute_deadline(self.sent_at, self._ttl_ms))
        if reply[0] == -1:
            raise AssertionError(f"Acquire was sent after release for lock {self.name!r}")
        _, current_value, remaining_ms, queue_position, waiters = reply
        ttl_left = 0.0 if remaining_ms == CLEANUP_INCOMPLETE else parse_pttl(remaining_ms)
        return Refused(decode_text(current_value), ttl_left, queue_position, waiters)


class ReleaseCall(ScriptCall):
    """Releases a lock. Leaves a tombstone if an acquire may still arrive on another connection."""

    script = RELEASE

    def __init__(self, acquisition: Acquisition[AcquisitionState], context: ClientContext) -> None:
        self._state = acquisition.backend_state or context.get_state(acquisition)
        self.name, self.key = acquisition.name, self._state.keys.lock
        self.acquisition = acquisition
        self._context = context

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        pending_ids = self._state.pending_connection_ids
        leaves_tombstone = bool(pending_ids) and any(
            pending_id != connection_id for pending_id in pending_ids
        )
        packed = (
            self._state.packed_args
            + _PACKED_FLAGS[leaves_tombstone]
            + self._context.packed_identity
        )
        return _BASE_ARG_COUNT + self.acquisition.is_shared, packed

    def is_valid_reply(self, reply: list[Any]) -> bool:
        return len(reply) == 2 and type(reply[0]) is int and type(reply[1]) in (NoneType, bytes)

    def to_single_key_call(self) -> ScriptCall | None:
        return SimpleScriptCall(DISCARD, self.name, [self.key], self.acquisition.token)

    def is_conclusive(self, reply: Any) -> bool:
        return bool(reply[0] == 1)  # Any other status may mean that an earlier copy released it.

    def on_sent(self, connection_id: int) -> None:
        self._state.release_count += 1

    def on_reply(self, connection_id: int, reply: Any) -> None:
        if isinstance(reply, list) and reply[1] is not None:
            self._context.on_release(reply[0], decode_text(reply[1]))

    def parse_reply(self, reply: list[Any]) -> Released:
        current_value = None if reply[0] == 2 else decode_optional_text(reply[1])
        return Released(reply[0] == 1, current_value, self._state.release_count > 1)


class SharedReleaseCall(ReleaseCall):
    """Releases a shared lock, which can admit several waiters at once."""

    script = SHARED_RELEASE

    def is_valid_reply(self, reply: list[Any]) -> bool:
        return is_admission_reply(reply)

    def to_single_key_call(self) -> ScriptCall:
        return SimpleScriptCall(SHARED_DISCARD, self.name, [self.key], self.acquisition.token)

    def on_reply(self, connection_id: int, reply: Any) -> None:
        notify_admitted(self._context, reply)

    def parse_reply(self, reply: list[Any]) -> Released:
        """Parse the reply. Other holders are not reported, since they do not imply a lost lease."""
        return Released(reply[0] == 1, None, self._state.release_count > 1)


class ReleaseWithCooldownCall(ReleaseCall):
    """Releases a lock but keeps it unavailable until `cooldown_until` on the local clock.

    Each copy carries the time remaining when it is sent. The first copy to arrive takes effect.
    """

    script = RELEASE_WITH_COOLDOWN

    def __init__(
        self,
        acquisition: Acquisition[AcquisitionState],
        context: ClientContext,
        *,
        cooldown_until: float,
    ) -> None:
        super().__init__(acquisition, context)
        self._cooldown_until = cooldown_until
        self._leaves_tombstone = True

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        pending_ids, keys = self._state.pending_connection_ids, [self.key]
        if self._leaves_tombstone and any(
            pending_id != connection_id for pending_id in pending_ids
        ):
            keys.append(self._state.keys.alive)
        remaining_ms = max(1, clock.to_milliseconds(self._cooldown_until - clock.now()))
        token = self.acquisition.token
        args = (str(len(keys)), *keys, token, tokens.make_cooldown_token(token), str(remaining_ms))
        return len(args), pack_args(*args)

    def to_single_key_call(self) -> ScriptCall | None:
        if not self._leaves_tombstone:
            return None
        self._leaves_tombstone = False
        return self


def select_release_call(
    *, is_shared: bool, cooldown_until: float | None
) -> Callable[..., ReleaseCall]:
    """Return the constructor of the release call to use. A cooldown that has ended is ignored."""
    if is_shared:
        return SharedReleaseCall
    if cooldown_until is None or cooldown_until <= clock.now():
        return ReleaseCall
    return functools.partial(ReleaseWithCooldownCall, cooldown_until=cooldown_until)


def is_admission_reply(reply: list[Any]) -> bool:
    """Return whether `reply` is 0 or 1, followed by the owner tokens of the waiters to wake."""
    return bool(reply) and reply[0] in (0, 1) and all(type(value) is bytes for value in reply[1:])


def notify_admitted(context: ClientContext, reply: Any) -> None:
    """Wake this client's waiters that `reply` lists as admitted."""
    if isinstance(reply, list):
        for value in reply[1:]:
            context.on_release(1, decode_text(value))


class ConfirmCall(SimpleScriptCall):
    """Confirms and extends a lease on a quorum node, and stores the quorum's fencing token."""

    can_hedge = False

    def __init__(
        self, acquisition: Acquisition[AcquisitionState], *, ttl_ms: int, fencing_token: int
    ) -> None:
        keys = acquisition.get_state().keys
        args = acquisition.token, str(ttl_ms), str(fencing_token)
        super().__init__(CONFIRM, acquisition.name, [keys.lock, keys.fence], *args)


# Cached because the same lock is often acquired repeatedly.
@functools.lru_cache(maxsize=1024)
def _pack_keys(prefix: str, name: str, is_shared: bool) -> tuple[LockKeys, bytes]:
    """Return the lock's keys, and their encoding preceded by the key count."""
    keys = build_keys(prefix, name)
    script_keys = (*keys, keys.grants) if is_shared else keys
    return keys, pack_args(str(len(script_keys)), *script_keys)


# Cached because a process uses few distinct TTLs.
@functools.lru_cache(maxsize=64)
def _pack_ttls(ttl_ms: int, waiter_ttl_ms: int) -> bytes:
    return pack_args(str(ttl_ms), str(waiter_ttl_ms))


SHARED_EXTEND: Final = LuaScript("shared_extend")
SHARED_CONFIRM: Final = LuaScript("shared_confirm")

# The key count, five keys and four arguments.
_DOWNGRADE_ARG_COUNT: Final = 1 + 5 + 4


class DowngradeCall(ScriptCall):
    """Downgrades a write lock to a read lock."""

    script = SHARED_RELEASE

    def __init__(self, acquisition: Acquisition[AcquisitionState], context: ClientContext) -> None:
        state = context.get_state(acquisition)
        self.name, self.key = acquisition.name, state.keys.lock
        self._packed_args = state.packed_args + READ_FLAG + context.packed_identity
        self._context = context

    def is_valid_reply(self, reply: list[Any]) -> bool:
        return is_admission_reply(reply)

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        return _DOWNGRADE_ARG_COUNT, self._packed_args

    def on_reply(self, connection_id: int, reply: Any) -> None:
        notify_admitted(self._context, reply)


class _SharedHolderCall(SimpleScriptCall):
    """A call for one holder of a shared lock. The reply is `[1, remaining ms]` or `[0]`."""

    def is_valid_reply(self, reply: list[Any]) -> bool:
        return reply == [0] or (len(reply) == 2 and reply[0] == 1 and type(reply[1]) is int)


class SharedExtendCall(_SharedHolderCall):
    """Extends a lease on a shared lock. Not batched, since these are rarely due together."""

    def __init__(
        self, acquisition: Acquisition[AcquisitionState], value: str, *, ttl_ms: int
    ) -> None:
        fencing_token = str(tokens.parse_fencing_token(value))
        keys = acquisition.get_state().keys
        args = acquisition.token, str(ttl_ms), fencing_token
        super().__init__(SHARED_EXTEND, acquisition.name, [keys.lock, keys.grants], *args)

    def parse_reply(self, reply: list[Any]) -> tuple[int, Any]:
        """Return `(1, remaining ms)` or `(0, None)`. Other holders are not reported."""
        return reply[0], reply[1] if reply[0] else None


class SharedConfirmCall(_SharedHolderCall):
    """Like `ConfirmCall`, for a shared lock. Also marks a downgraded writer as a reader."""

    can_hedge = False

    def __init__(
        self, acquisition: Acquisition[AcquisitionState], *, ttl_ms: int, fencing_token: int
    ) -> None:
        keys = acquisition.get_state().keys
        read_flag = str(int(acquisition.is_downgraded))
        args = acquisition.token, str(ttl_ms), str(fencing_token), read_flag
        super().__init__(
            SHARED_CONFIRM, acquisition.name, [keys.lock, keys.fence, keys.grants], *args
        )


ADOPT: Final = LuaScript("adopt")
HAND_OVER: Final = LuaScript("hand_over", min_reply_length=2)
RUN_ONCE: Final = LuaScript("run_once")
STORE_RESULT: Final = LuaScript("store_result", min_reply_length=2)


class _ExtraArgAcquireCall(AcquireCall):
    """An acquire call with one additional key or argument."""

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        count, packed = super().encode_args(connection_id)
        return count + 1, packed


class AdoptCall(_ExtraArgAcquireCall):
    """Acquires a lock only if it was handed over with this ticket."""

    _acquisition: TicketAcquisition[AcquisitionState]

    def __init__(
        self,
        acquisition: TicketAcquisition[AcquisitionState],
        context: ClientContext,
        ttl_ms: int,
        waiter_ttl_ms: int,
    ) -> None:
        super().__init__(acquisition, context, ttl_ms, waiter_ttl_ms)
        self.script = ADOPT
        self._packed_args += pack_bulk(acquisition.ticket.value)

    def parse_reply(self, reply: list[Any]) -> Granted | Refused:
        """Parse the reply. A refusal is permanent, so it raises `LeaseLostError`."""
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
    """Acquires a lock unless a result is cached."""

    def __init__(
        self,
        acquisition: OnceAcquisition[AcquisitionState],
        context: ClientContext,
        ttl_ms: int,
        waiter_ttl_ms: int,
    ) -> None:
        super().__init__(acquisition, context, ttl_ms, waiter_ttl_ms)
        self.script = RUN_ONCE
        keys, trailing_args = self._state.keys, self._packed_args[len(self._state.packed_args) :]
        self._packed_args = pack_args("5", *keys, keys.result, acquisition.token) + trailing_args

    def is_valid_reply(self, reply: list[Any]) -> bool:
        is_result = len(reply) == 2 and reply[0] == 3 and type(reply[1]) is bytes
        return is_result or super().is_valid_reply(reply)

    def parse_reply(self, reply: list[Any]) -> Granted | Refused:
        """Parse the reply. Raises `CachedResultFound` if it contains a cached result."""
        if reply[0] != 3:
            return super().parse_reply(reply)
        self._acquisition.needs_release = bool(self._state.pending_connection_ids)
        raise CachedResultFound(decode_text(reply[1]))


ACQUIRE_CALLS: Final[dict[type[Acquisition], Callable[..., AcquireCall]]] = {
    TicketAcquisition: AdoptCall,
    OnceAcquisition: RunOnceCall,
}
"""The call class for each type of acquisition that does not use `AcquireCall`."""


def build_hand_over_call(lease: LeaseRef[AcquisitionState], ticket: str, ttl_ms: int) -> ScriptCall:
    """Build the call that replaces a lease with a ticket."""
    name, keys = lease.acquisition.name, lease.acquisition.get_state().keys
    return SimpleScriptCall(HAND_OVER, name, [keys.lock], lease.value, ticket, str(ttl_ms))


def build_store_result_call(lease: LeaseRef[AcquisitionState], result: OnceResult) -> ScriptCall:
    """Build the call that caches a result and releases the lease."""
    name, keys = lease.acquisition.name, lease.acquisition.get_state().keys
    channel_prefix = build_channel_prefix(keys.lock.partition("{")[0])
    args = lease.value, result.text, str(result.ttl_ms)
    return SimpleScriptCall(
        STORE_RESULT, name, [keys.lock, keys.queue, keys.result], *args, channel_prefix
    )
