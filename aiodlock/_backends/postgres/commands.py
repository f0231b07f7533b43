"""The calls that `sql/entry.sql` takes, with what must be noted when one leaves or is answered."""

from __future__ import annotations

import asyncio
import functools
import string
from typing import Any, Final, TypeAlias
from urllib.parse import quote

from ..._core import clock
from ..._core import tokens as names
from ..._core.backend import Acquisition, Adoption, NoAnswer, Run
from ..._core.errors import NotAllowedError

Outcome: TypeAlias = list[Any] | NotAllowedError | NoAnswer

_TOMBSTONE_MS: Final = 60_000
_LARGE_BYTES: Final = 20_000  # A request has one such result at most, so it stays short.
_READABLE: Final = string.punctuation.replace("%", " ")


@functools.lru_cache(maxsize=1024)
def key_of(prefix: str, name: str) -> str:
    """What stands for *name* in the tables. It is ASCII without NUL, which every database takes."""
    return quote(f"{prefix}{{{name}}}", _READABLE, errors="surrogatepass")


class Call:
    """One call. What *ms* and *text* mean depends on the verb."""

    who = seat = ""
    other_ms = 0
    why_late = "no answer in time"

    def __init__(
        self, verb: str, prefix: str, name: str, ms: int = 0, text: str | None = None
    ) -> None:
        self.verb, self.name, self.key = verb, name, key_of(prefix, name)
        self.ms, self.text = ms, text
        self.is_large = len(text or "") > _LARGE_BYTES
        self.answer: asyncio.Future[Outcome] = asyncio.Future()

    def leave(self) -> list[str | None]:
        """Its row in the request that is sent now; every earlier request has ended."""
        times = str(self.ms), str(self.other_ms)
        return [self.verb, self.key, self.who, self.seat, *times, self.text]

    def come_back(self) -> None:
        """The server has skipped it, so it is as if it had never left."""
        self.why_late = "another transaction keeps its row in aiodlock_lease locked"

    def hear(self, answer: list[Any]) -> None:
        """The server has answered; its caller may have left."""
        self.end(answer)

    def end(self, outcome: Outcome) -> None:
        if not self.answer.done():
            self.answer.set_result(outcome)


class Traces:
    """Of one acquisition: its acquires that got no answer, and the ends that were sent."""

    unanswered = 0
    ends = 0


class Own(Call):
    """A call about an acquisition; with a *value*, about exactly that grant of it."""

    def __init__(
        self,
        verb: str,
        prefix: str,
        acquisition: Acquisition,
        value: str | None = None,
        ms: int = 0,
        text: str | None = None,
    ) -> None:
        super().__init__(verb, prefix, acquisition.name, ms, text)
        self.who = value or acquisition.token
        self.seat = acquisition.token if acquisition.is_shared else ""
        self.acquisition = acquisition
        self.traces = acquisition.traces = acquisition.traces or Traces()


class Acquire(Own):
    """Without an answer it may still arrive, also after the release."""

    sent_at = 0.0

    def __init__(self, prefix: str, acquisition: Acquisition, ttl_ms: int, alive_ms: int) -> None:
        super().__init__("acquire", prefix, acquisition, ms=ttl_ms)
        self.other_ms = alive_ms
        if isinstance(acquisition, Adoption):
            self.text = acquisition.ticket.value
        elif isinstance(acquisition, Run):
            self.text = "result"

    def leave(self) -> list[str | None]:
        self.sent_at = clock.now()
        self.acquisition.was_sent = self.acquisition.may_stand = True
        self.traces.unanswered += 1
        return super().leave()

    def come_back(self) -> None:
        self.traces.unanswered -= 1
        super().come_back()

    def hear(self, answer: list[Any]) -> None:
        self.traces.unanswered -= 1
        stands = answer[0] == "ours" or (answer[0] == "refused" and self.other_ms > 0)
        self.acquisition.may_stand = stands or self.traces.unanswered > 0
        super().hear(answer)


class Release(Own):
    """Leaves a tombstone where an acquire may still arrive."""

    def __init__(self, prefix: str, acquisition: Acquisition, keep_until: float | None) -> None:
        super().__init__("release", prefix, acquisition)
        self._keep_until = keep_until

    def leave(self) -> list[str | None]:
        self.traces.ends += 1
        self.other_ms = _TOMBSTONE_MS if self.traces.unanswered else 0
        if self._keep_until is not None:
            self.ms = max(0, clock.ttl_ms(self._keep_until - clock.now()))
            self.text = names.retired(self.who)
        return super().leave()

    def come_back(self) -> None:
        self.traces.ends -= 1
        super().come_back()
