"""Extends leases: those that fall due together share a call."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from redis.exceptions import ClusterCrossSlotError, ResponseError

from ..._core import clock
from ..._core.backend import Granting, NoAnswer
from ..._core.errors import LockError
from .connection.executor import Caller
from .connection.protocol import Call, Script, pack
from .shared_calls import ShareExtend

EXTEND: Final = Script("extend")

_RELEASED: Final = NoAnswer("it was released meanwhile")


class Extend(Call):
    """Each copy is for those leases that have no answer, and were not released, when it leaves."""

    script = EXTEND

    def __init__(self, leases: Sequence[Granting], ttl_ms: int) -> None:
        acquisition = leases[0].acquisition
        self.name, self.key = acquisition.name, acquisition.traces.keys.lock
        self._leases = leases
        self._ttl_ms = ttl_ms
        self._asked: dict[int, list[int]] = {}  # By connection.
        self.answers: dict[int, tuple[int, Any]] = {}
        """By place among the leases: 1 with the ms left, or 0 with what stands in the key."""

    @property
    def unanswered(self) -> list[int]:
        """Of which leases nothing is known, and something is to be."""
        return [
            place
            for place, lease in enumerate(self._leases)
            if place not in self.answers and not lease.acquisition.traces.releases
        ]

    def parts(self, number: int) -> tuple[int, bytes]:
        asked = self._asked[number] = self.unanswered
        leases = [self._leases[place] for place in asked]
        keys = [lease.acquisition.traces.keys.lock for lease in leases]
        parts = (str(len(keys)), *keys, str(self._ttl_ms), *(lease.value for lease in leases))
        return len(parts), pack(*parts)

    def fits(self, reply: list[Any]) -> bool:
        return len(reply) in [2 * len(asked) for asked in self._asked.values()]

    def heard(self, number: int, reply: Any) -> None:
        if not isinstance(reply, list):
            return
        for n, place in enumerate(self._asked[number]):
            is_ours, answer = reply[2 * n : 2 * n + 2]
            # A proxy may send a call to the server of its first key: "not ours" is asked alone.
            if is_ours or len(self._leases) == 1:
                self.answers[place] = is_ours, answer


class Extensions:
    """Asks for extensions.

    Args:
        together: How many leases a call may have, at most.
    """

    def __init__(self, caller: Caller, *, together: int) -> None:
        self._caller = caller
        self.together = together

    async def ask(
        self, leases: Sequence[Granting], ttl_ms: int, within: float
    ) -> list[tuple[int, Any] | LockError | NoAnswer]:
        """For each 1 with the ms left, 0 with what stands in the key, or why that is not known."""
        is_shared = any(lease.acquisition.is_shared for lease in leases)
        if len(leases) > 1 and is_shared:
            return await self._ask_each(leases, ttl_ms, within)
        if is_shared:
            return [await self._ask_shared(leases[0], ttl_ms, within)]
        ends_at = clock.now() + within
        call = Extend(leases, ttl_ms)
        error: LockError | NoAnswer | None = None
        try:
            await self._caller.reply(call, within)
        except (LockError, NoAnswer) as failure:
            error = failure
        answers: dict[int, tuple[int, Any] | LockError | NoAnswer] = {**call.answers}
        # What the server says about one key must not end the leases of the others.
        cause = None if error is None else error.__cause__
        if len(leases) > 1 and (error is None or isinstance(cause, ResponseError)):
            if isinstance(cause, ClusterCrossSlotError):
                self.together = 1  # A cluster behind a client that knows only one server.
            places = call.unanswered
            others = [leases[place] for place in places]
            found = await self._ask_each(others, ttl_ms, ends_at - clock.now())
            answers |= zip(places, found, strict=True)
        return [answers.get(place, error or _RELEASED) for place in range(len(leases))]

    async def _ask_each(
        self, leases: Sequence[Granting], ttl_ms: int, within: float
    ) -> list[tuple[int, Any] | LockError | NoAnswer]:
        answers = await asyncio.gather(*(self.ask([lease], ttl_ms, within) for lease in leases))
        return [answer for (answer,) in answers]

    async def _ask_shared(
        self, lease: Granting, ttl_ms: int, within: float
    ) -> tuple[int, Any] | LockError | NoAnswer:
        call = ShareExtend(lease.acquisition, lease.value, ttl_ms=ttl_ms)
        try:
            return call.answer(await self._caller.reply(call, within))
        except (LockError, NoAnswer) as error:
            return error
