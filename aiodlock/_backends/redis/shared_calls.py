"""The script calls that differ where several may hold a name: readers, a writer, a semaphore."""

from __future__ import annotations

from typing import Any, Final

from ..._core.backend import Acquisition
from .commands import READ, SHARE_RELEASE, Us, says_who_entered, tell_entered
from .connection.protocol import Call, Script, SimpleCall
from .keys import Keys

SHARE_EXTEND: Final = Script("shared_extend")
SHARE_CONFIRM: Final = Script("shared_confirm")

# How many keys, five keys, four arguments.
_PARTS: Final = 1 + 5 + 4


class Downgrade(Call):
    """A writer gives up the right to write, and goes on as a reader."""

    script = SHARE_RELEASE

    def __init__(self, acquisition: Acquisition, us: Us) -> None:
        traces = us.traces(acquisition)
        self.name, self.key = acquisition.name, traces.keys.lock
        self._packed = traces.packed + READ + us.all
        self._us = us

    def fits(self, reply: list[Any]) -> bool:
        return says_who_entered(reply)

    def parts(self, number: int) -> tuple[int, bytes]:
        return _PARTS, self._packed

    def heard(self, number: int, reply: Any) -> None:
        tell_entered(self._us, reply)


class _OfOneHolder(SimpleCall):
    """Its reply is 1 with the ms left, or 0."""

    def fits(self, reply: list[Any]) -> bool:
        return reply == [0] or (len(reply) == 2 and reply[0] == 1 and type(reply[1]) is int)


class ShareExtend(_OfOneHolder):
    """For one holder: they seldom fall due together."""

    def __init__(self, acquisition: Acquisition, value: str, *, ttl_ms: int) -> None:
        fencing_token = value.rpartition("/")[2]
        keys: Keys = acquisition.traces.keys
        args = acquisition.token, str(ttl_ms), fencing_token
        super().__init__(SHARE_EXTEND, acquisition.name, [keys.lock, keys.grants], *args)

    def answer(self, reply: list[Any]) -> tuple[int, Any]:
        """1 with the ms left, or 0: others that hold are no sign that ours was stolen."""
        return reply[0], reply[1] if reply[0] else None


class ShareConfirm(_OfOneHolder):
    """On a node of a quorum, as `Confirm` for a lock; a writer that has downgraded only reads."""

    may_repeat = False

    def __init__(self, acquisition: Acquisition, *, ttl_ms: int, fencing_token: int) -> None:
        keys: Keys = acquisition.traces.keys
        reads = str(int(acquisition.reads_only))
        args = acquisition.token, str(ttl_ms), str(fencing_token), reads
        super().__init__(
            SHARE_CONFIRM, acquisition.name, [keys.lock, keys.fence, keys.grants], *args
        )
