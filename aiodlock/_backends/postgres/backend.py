"""Leases in PostgreSQL: what the answers of the calls mean, and whom they concern."""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from ..._core import clock
from ..._core.backend import (
    Acquisition,
    Adoption,
    Granted,
    Granting,
    HandOver,
    Holding,
    NoAnswer,
    NotOurs,
    Queued,
    Refused,
    Released,
    Result,
    Standing,
    Waiter,
    taken,
)
from ..._core.errors import LeaseLostError, LockError, LostReason, NotAllowedError, ResultKept
from ..inflight import insist
from ..sql_adapters import gate_of
from .batching import BATCH_MAX, Batches
from .commands import Acquire, Call, Own, Release, key_of
from .connection import Database
from .diagnostics import examined
from .wakeups import Lookout

_log = logging.getLogger("aiodlock")


class PostgresStore:
    """Every kind of lock, over one connection; extensions that fail there move to a second."""

    has_queue = True
    extends_together = BATCH_MAX

    def __init__(
        self, database: Database, *, prefix: str, client_id: str, request_timeout: float
    ) -> None:
        self._database = database
        self._prefix = prefix
        self._ours: dict[str, Waiter] = {}  # Bound: as many as acquire.
        self._lookout = Lookout(self._ours)
        channel = f"aiodlock_{client_id}"
        self._batches = Batches(database, self, channel=channel, request_timeout=request_timeout)
        self._spare = Batches(database, self, channel=channel, request_timeout=request_timeout)
        self._for_extensions = self._batches

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, alive_ms: int, within: float
    ) -> Granted | Refused:
        call, stood = Acquire(self._prefix, acquisition, ttl_ms, alive_ms), acquisition.may_stand
        try:
            answer = await self._ask(call, within)
        except NotAllowedError:
            acquisition.may_stand = stood  # It was rolled back.
            raise
        match answer:
            case ["ours", value, *_]:
                fencing_token = int(value.rpartition("/")[2])
                return Granted(value, fencing_token, clock.deadline(call.sent_at, ttl_ms))
            case ["refused", value, _, ttl_left, place, waiters, last_fencing_token, is_guarded]:
                if self._batches.is_pooled and acquisition.token in self._ours:
                    self._lookout.refused(call.name, acquisition.token, last_fencing_token)
                return Refused(value, max(0.0, ttl_left), place, waiters, is_guarded)
        raise _in_vain(acquisition, *answer)

    async def extend(
        self, leases: Sequence[Granting], *, ttl_ms: int, within: float
    ) -> list[float | NotOurs | LockError | NoAnswer]:
        deadline = clock.deadline(clock.now(), ttl_ms)
        calls = [self._about(lease, "extend", ttl_ms) for lease in leases]
        batches = self._for_extensions
        answers = await batches.ask(calls, within)
        if any(isinstance(answer, NoAnswer) for answer in answers):
            # It may be silent, or busy with a slow request, for longer than the leases have.
            self._for_extensions = self._spare if batches is self._batches else self._batches
        return [
            (_not_ours(answer) or deadline) if isinstance(answer, list) else answer
            for answer in answers
        ]

    async def release(
        self,
        acquisition: Acquisition,
        *,
        within: float,
        keep_until: float | None = None,
        insists: bool = True,
    ) -> Released:
        def call() -> Call:
            return Release(self._prefix, acquisition, keep_until)

        answer = await (self._insist(call, within) if insists else self._ask(call(), within))
        if acquisition.handed_over is not None:  # After it: no late copy can hand it over any more.
            await self.release(
                acquisition.handed_over, within=within, keep_until=keep_until, insists=insists
            )
        return Released(answer[0] == "ours", answer[1], acquisition.traces.ends > 1)

    async def downgrade(self, acquisition: Acquisition, *, within: float) -> NotOurs | None:
        answer = await self._insist(lambda: Own("downgrade", self._prefix, acquisition), within)
        return _not_ours(answer)

    async def end(
        self, granting: Granting, ending: HandOver | Result, *, within: float
    ) -> NotOurs | None:
        verb, (text, ms), acquisition = "hand_over", ending, granting.acquisition
        if isinstance(ending, Result):
            verb, text = "keep", b64encode(text.encode(errors="surrogateescape")).decode()
        acquisition.traces.ends += 1  # Unless it is answered, a release may find that it was done.
        answer = await self._insist(lambda: self._about(granting, verb, ms, text), within)
        acquisition.traces.ends -= 1
        acquisition.handed_over = None
        if acquisition.traces.unanswered:  # A late copy of its acquire must find a tombstone.
            with suppress(NoAnswer):
                await self.release(acquisition, within=within)
        return _not_ours(answer)

    async def guard(
        self, granting: Granting, connection: object, *, within: float
    ) -> NotOurs | None:
        async def look() -> NotOurs | None:
            answer = await self._insist(lambda: self._about(granting, "extend"), within)
            return _not_ours(answer)

        gate, name = await gate_of(connection), granting.acquisition.name
        if "?" in gate.placeholders:
            raise TypeError("guard() takes a connection to PostgreSQL; got one of SQLite")
        schema = self._database.schema
        escaped = schema.replace("%", "%%") if "%s" in gate.placeholders else schema
        statement = "SELECT {}.aiodlock_v1_guard({}, {}, {})".format(escaped, *gate.placeholders)
        try:
            row = await gate.fetch(statement, (schema, key_of(self._prefix, name), granting.value))
        except Exception:  # A serialization error, where another got the name since the snapshot.
            with suppress(NoAnswer, LockError):
                if not_ours := await look():
                    return not_ours
            raise
        if row is None or not gate.in_transaction():
            raise RuntimeError("guard() must be called inside a transaction, before its first read")
        not_ours = None if row[0] else await look()
        if row[0] is False and not_ours is None:
            raise RuntimeError(
                f"this transaction cannot see the lease of {name!r}; begin it after the lock is "
                "acquired, in the database that the locks are in"
            )
        return not_ours

    async def inspect(self, name: str, *, within: float, tells_queue: bool = False) -> Standing:
        wish = "queue" if tells_queue else None
        answer = await self._insist(lambda: Call("inspect", self._prefix, name, text=wish), within)
        now_us, last_fencing_token, inside, waiters, holders, queue, pids = answer[3:]
        holdings = tuple(
            Holding.of(value, max(0.0, left), now_us, reads_only=reads_only)
            for value, left, reads_only in holders
        )
        queued = tuple(Queued(*waiter) for waiter in queue)
        return Standing(
            holdings, inside, queued, waiters, last_fencing_token, guard_pids=tuple(pids)
        )

    def key_of(self, name: str) -> str:
        return key_of(self._prefix, name)

    async def names(self, begin: str, *, within: float) -> list[str]:
        answer = await self._insist(lambda: Call("names", self._prefix, begin), within)
        return [unquote(key).partition("{")[2][:-1] for key in answer[3]]

    async def examine(self, *, ttl: float, within: float) -> list[tuple[str, str]]:
        return await examined(self._database, within)

    async def aclose(self) -> None:
        self._lookout.close()
        try:
            await self._batches.aclose()
        finally:
            await self._spare.aclose()

    # Waiters, and the messages to them.

    @property
    def hears(self) -> bool:
        # Who does not hear asks often. A crowd that did so would be in the way of its own first
        # waiter; the lookout wakes that one.
        return self._batches.hears or (self._batches.is_pooled and len(self._ours) > BATCH_MAX)

    def enlist(self, token: str, waiter: Waiter) -> None:
        self._ours[token] = waiter

    def listen(self, token: str) -> None:
        if self._batches.wants_to_hear:
            return
        self._batches.wants_to_hear = True
        self._ours[token].poke()  # We listen from the next request on.
        if self._batches.is_pooled:
            cause = "a pooler stands before PostgreSQL"
            _log.warning("no hand-off messages, waiters poll instead: %s", cause)

    def delist(self, token: str) -> None:
        self._ours.pop(token, None)

    def wake(self, message: str) -> None:
        # Never a grant: every role may notify, and a read-only one sees the waiters' owner tokens.
        if waiter := self._ours.get(message.partition("/")[0]):
            waiter.poke()

    def miss(self) -> None:
        for waiter in tuple(self._ours.values()):
            waiter.poke()

    # Asking.

    def _about(self, granting: Granting, verb: str, ms: int = 0, text: str | None = None) -> Own:
        return Own(verb, self._prefix, granting.acquisition, granting.value, ms, text)

    async def _insist(self, call: Callable[[], Call], within: float) -> list[Any]:
        return await insist(lambda left: self._ask(call(), left), within)

    async def _ask(self, call: Call, within: float) -> list[Any]:
        (answer,) = await self._batches.ask((call,), within)
        if isinstance(answer, Exception):
            raise answer
        return answer


def _not_ours(answer: list[Any]) -> NotOurs | None:
    return None if answer[0] == "ours" else NotOurs(answer[1])


def _in_vain(acquisition: Acquisition, word: str, value: str | None = None) -> Exception:
    """What comes out of an acquire that was neither granted nor refused."""
    if word == "kept":
        return ResultKept(b64decode(value or "").decode(errors="surrogateescape"))
    if word == "taken":
        return taken(acquisition.name)
    if word == "guarded":
        return NoAnswer("a transaction that its last holder guarded is still open")
    assert isinstance(acquisition, Adoption), f"{word}, and then asked for again"
    ticket = acquisition.ticket
    reason = LostReason.ADOPTED if ticket.is_adopted_by(value or "") else LostReason.EXPIRED
    return LeaseLostError(name=ticket.name, fencing_token=ticket.fencing_token, reason=reason)
