"""The script calls of leases that are handed over, and of runs whose result is kept."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from ..._core.backend import (
    Acquisition,
    Adoption,
    Granted,
    Granting,
    HandOver,
    Refused,
    Result,
    Run,
)
from ..._core.errors import LeaseLostError, LostReason, ResultKept
from .commands import Acquire, Us
from .connection.protocol import Call, Script, SimpleCall, bulk, pack, text
from .keys import inbox_prefix

ADOPT: Final = Script("adopt")
HAND_OVER: Final = Script("hand_over", items=2)
RUN_ONCE: Final = Script("run_once")
KEEP: Final = Script("store_result", items=2)


class _More(Acquire):
    """An acquire with one key, or one argument, more."""

    def parts(self, number: int) -> tuple[int, bytes]:
        count, packed = super().parts(number)
        return count + 1, packed


class Adopt(_More):
    """Takes only what waits for this ticket."""

    _acquisition: Adoption

    def __init__(self, acquisition: Adoption, us: Us, ttl_ms: int, alive_ms: int) -> None:
        super().__init__(acquisition, us, ttl_ms, alive_ms)
        self.script = ADOPT
        self._packed += bulk(acquisition.ticket.value)

    def answer(self, reply: list[Any]) -> Granted | Refused:
        """What *reply* says; a refusal is for good."""
        if reply[0] != 0:
            return super().answer(reply)
        ticket = self._acquisition.ticket
        is_adopted = ticket.is_adopted_by(text(reply[1]))
        self._acquisition.may_stand = bool(self._traces.asked)
        raise LeaseLostError(
            name=self.name,
            fencing_token=ticket.fencing_token,
            reason=LostReason.ADOPTED if is_adopted else LostReason.EXPIRED,
        )


class RunOnce(_More):
    """Takes the lock only where no result is kept."""

    def __init__(self, acquisition: Run, us: Us, ttl_ms: int, alive_ms: int) -> None:
        super().__init__(acquisition, us, ttl_ms, alive_ms)
        self.script = RUN_ONCE
        keys, rest = self._traces.keys, self._packed[len(self._traces.packed) :]
        self._packed = pack("5", *keys, keys.result, acquisition.token) + rest

    def fits(self, reply: list[Any]) -> bool:
        is_result = len(reply) == 2 and reply[0] == 3 and type(reply[1]) is bytes
        return is_result or super().fits(reply)

    def answer(self, reply: list[Any]) -> Granted | Refused:
        """What *reply* says, if it is no result."""
        if reply[0] != 3:
            return super().answer(reply)
        self._acquisition.may_stand = bool(self._traces.asked)
        raise ResultKept(text(reply[1]))


ACQUIRES: Final[dict[type[Acquisition], Callable[..., Acquire]]] = {Adoption: Adopt, Run: RunOnce}
"""Those that differ."""


def ending_call(granting: Granting, ending: HandOver | Result, us: Us) -> Call:
    """What ends that grant in that way."""
    name, value = granting.acquisition.name, granting.value
    keys = us.keys(name)
    if isinstance(ending, HandOver):
        args = value, ending.ticket, str(ending.within_ms)
        return SimpleCall(HAND_OVER, name, [keys.lock], *args)
    inboxes = inbox_prefix(keys.lock.partition("{")[0])
    args = value, ending.text, str(ending.keep_ms)
    return SimpleCall(KEEP, name, [keys.lock, keys.queue, keys.result], *args, inboxes)
