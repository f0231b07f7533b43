"""The script calls that differ where several may hold a name: readers, a writer, a semaphore."""

from __future__ import annotations

from typing import Any, Final

from ..._core.backend import Acquisition
from .commands import READ_FLAG, SHARED_RELEASE, ClientContext, is_admission_reply, notify_admitted
from .connection.protocol import LuaScript, ScriptCall, SimpleScriptCall
from .keys import LockKeys

SHARED_EXTEND: Final = LuaScript("shared_extend")
SHARED_CONFIRM: Final = LuaScript("shared_confirm")

# How many keys, five keys, four arguments.
_DOWNGRADE_ARG_COUNT: Final = 1 + 5 + 4


class DowngradeCall(ScriptCall):
    """A writer gives up the right to write, and goes on as a reader."""

    script = SHARED_RELEASE

    def __init__(self, acquisition: Acquisition, context: ClientContext) -> None:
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
    """Its reply is 1 with the ms left, or 0."""

    def is_valid_reply(self, reply: list[Any]) -> bool:
        return reply == [0] or (len(reply) == 2 and reply[0] == 1 and type(reply[1]) is int)


class SharedExtendCall(_SharedHolderCall):
    """For one holder: they seldom fall due together."""

    def __init__(self, acquisition: Acquisition, value: str, *, ttl_ms: int) -> None:
        fencing_token = value.rpartition("/")[2]
        keys: LockKeys = acquisition.backend_state.keys
        args = acquisition.token, str(ttl_ms), fencing_token
        super().__init__(SHARED_EXTEND, acquisition.name, [keys.lock, keys.grants], *args)

    def parse_reply(self, reply: list[Any]) -> tuple[int, Any]:
        """1 with the ms left, or 0: others that hold are no sign that ours was stolen."""
        return reply[0], reply[1] if reply[0] else None


class SharedConfirmCall(_SharedHolderCall):
    """On a node of a quorum, as `Confirm` for a lock; a writer that has downgraded only reads."""

    can_hedge = False

    def __init__(self, acquisition: Acquisition, *, ttl_ms: int, fencing_token: int) -> None:
        keys: LockKeys = acquisition.backend_state.keys
        read_flag = str(int(acquisition.is_downgraded))
        args = acquisition.token, str(ttl_ms), str(fencing_token), read_flag
        super().__init__(
            SHARED_CONFIRM, acquisition.name, [keys.lock, keys.fence, keys.grants], *args
        )
