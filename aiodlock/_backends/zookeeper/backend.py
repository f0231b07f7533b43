"""Locks on ZooKeeper: which session and which queue an acquisition gets.

How to think about it: a session has one time-out for all its nodes. So there is one for each ttl in
use, in whole seconds. Sessions and lines are made when they are needed, and a sweep takes away
those that nobody uses. The lock itself is in `place`.
"""

from __future__ import annotations

import asyncio
import math
import ssl
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from typing import Any, Final, TypeVar
from urllib.parse import quote, unquote

from ..._core import clock
from ..._core.backend import (
    Acquisition,
    Granted,
    Granting,
    NoAnswer,
    NotOurs,
    Refused,
    Released,
    Standing,
    Waiter,
)
from ..._core.errors import LockError, NotAllowedError
from ..inflight import Requests, answer, insist
from ..urls import Url
from . import protocol as wire
from .connection import Session
from .contender import Place
from .diagnostics import findings
from .lock_queue import Line

_T = TypeVar("_T")

_NEW_AT_ONCE: Final = 100
_SWEEP_S: Final = 2.0
_IDLE_S: Final = 10.0
# Who only looks takes any session; if there is none, that of a lock with the default ttl.
_USUAL_TTL_MS: Final = 30_000


class ZooKeeperStore:
    has_queue = True
    hears = True  # Events come with the answers; the end of a connection wakes all who watch.
    extends_together = 100

    def __init__(
        self, url: Url, tls: ssl.SSLContext | None, *, prefix: str, request_timeout: float
    ) -> None:
        self._url = url
        self._tls = tls
        self._begin = f"{_escaped(prefix)}{{"
        self._request_timeout = request_timeout
        self._requests = Requests(request_timeout)
        self._door = asyncio.Semaphore(_NEW_AT_ONCE)
        self._sessions: dict[int, Session] = {}  # By ttl.
        self._lines: dict[tuple[Session, str], Line] = {}
        self._waiters: dict[str, Waiter] = {}  # By owner token.
        self._sweeping: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, alive_ms: int, within: float
    ) -> Granted | Refused:
        place: Place = acquisition.traces or Place(acquisition, self._requests, self._poke)
        acquisition.traces = place
        acquisition.was_sent = acquisition.may_stand = True
        if refused := place.poll(alive_ms):
            return refused
        end, is_new = clock.now() + within, not place.has_node
        if is_new:
            await self._be_admitted(within)
        request = self._requests.start(
            place.acquire(lambda: self._line(acquisition.name, ttl_ms), ttl_ms, alive_ms)
        )
        if is_new:
            request.add_done_callback(lambda _: self._door.release())
        outcome = await _answer_about(acquisition.name, request, end - clock.now())
        acquisition.may_stand = place.line is not None
        return outcome

    async def _be_admitted(self, within: float) -> None:
        """Of thousands at once none would be through in time, and extensions would wait for all."""
        try:
            async with asyncio.timeout(within if self._door.locked() else None):
                await self._door.acquire()
        except TimeoutError:
            raise NoAnswer("earlier requests are not answered yet") from None

    async def extend(
        self, leases: Sequence[Granting], *, ttl_ms: int, within: float
    ) -> Sequence[float | NotOurs | LockError | NoAnswer]:
        async def extend(acquisition: Acquisition) -> float | NotOurs | LockError | NoAnswer:
            place: Place = acquisition.traces
            try:
                return await self._answer(acquisition.name, place.extend(ttl_ms), within)
            except (LockError, NoAnswer) as error:
                return error

        return await asyncio.gather(*(extend(lease.acquisition) for lease in leases))

    async def release(
        self,
        acquisition: Acquisition,
        *,
        within: float,
        keep_until: float | None = None,
        insists: bool = True,
    ) -> Released:
        if acquisition.traces is None:
            return await self._break(acquisition, within)
        place: Place = acquisition.traces
        place.is_given_up = True
        if keep_until is not None and keep_until > clock.now() and place.line is not None:
            place.end_at(keep_until)  # The pause of `run` after a failure: our node stays.
            return Released(True, None, False)
        place.end_at(clock.now() + within)  # From then on it asks by itself.
        if insists:
            return await self._insist(acquisition.name, place.release, within)
        return await self._answer(acquisition.name, place.release(), within)

    async def _break(self, acquisition: Acquisition, within: float) -> Released:
        """Delete the node of another client, which is found as one of ours that is in doubt."""
        place = Place(acquisition, self._requests, self._poke)

        async def release() -> Released:
            place.join(Line(self._any_session(), self.key_of(acquisition.name)))
            place.is_in_doubt = True
            return await place.release()

        return await self._insist(acquisition.name, release, within)

    async def inspect(self, name: str, *, within: float, tells_queue: bool = False) -> Standing:
        path = self.key_of(name)
        return await self._insist(
            name, lambda: Line(self._any_session(), path).standing(tells_queue=tells_queue), within
        )

    def key_of(self, name: str) -> str:
        return f"{self._url.path}/{self._begin}{_escaped(name)}}}"

    async def names(self, begin: str, *, within: float) -> Collection[str]:
        reply = await self._read(begin, wire.children(self._url.path or "/"), within)
        return [
            unquote(child[len(self._begin) : -1])
            for child in (reply.texts() if reply else ())
            if child.startswith(self._begin + _escaped(begin)) and child.endswith("}")
        ]

    async def examine(self, *, ttl: float, within: float) -> Sequence[tuple[str, str]]:
        session = await self._answer("doctor", self._session_for(clock.ttl_ms(ttl)), within)
        try:
            config = await self._read("doctor", wire.CONFIG, within)
        except NotAllowedError:
            config = None
        return await findings(session, config)

    def enlist(self, token: str, waiter: Waiter) -> None:
        self._waiters[token] = waiter

    def listen(self, token: str) -> None:
        """Each poll sets the watch."""

    def delist(self, token: str) -> None:
        self._waiters.pop(token, None)

    async def aclose(self) -> None:
        self._is_closed = True
        if self._sweeping is not None:
            self._sweeping.cancel()
        self._drop_lines(listed_before=math.inf)
        # A body that has not left keeps its name until the session expires.
        lines = self._lines.values()
        held = {line.session for line in lines if not all(p.is_given_up for p in line.places)}
        await asyncio.gather(*(s.aclose(keeps_nodes=s in held) for s in self._sessions.values()))
        await self._requests.drain()
        for line in lines:
            for place in tuple(line.places):
                place.leave()

    def _poke(self, token: str) -> None:
        if waiter := self._waiters.get(token):
            waiter.poke()

    async def _answer(self, name: str, request: Coroutine[Any, Any, _T], within: float) -> _T:
        return await _answer_about(name, self._requests.start(request), within)

    async def _insist(
        self, name: str, request: Callable[[], Coroutine[Any, Any, _T]], within: float
    ) -> _T:
        return await insist(lambda left: self._answer(name, request(), left), within)

    async def _read(self, name: str, request: bytes, within: float) -> wire.Reply | None:
        async def read() -> wire.Reply | None:
            return await (await self._any_session().connection()).ask(request)

        return await self._insist(name, read, within)

    async def _line(self, name: str, ttl_ms: int) -> Line:
        session = await self._session_for(ttl_ms)
        if (session, name) not in self._lines:
            self._lines[session, name] = Line(session, self.key_of(name))
        return self._lines[session, name]

    async def _session_for(self, ttl_ms: int) -> Session:
        """One that is connected, and long enough."""
        longest = (each for each in self._live() if each.is_longest and ttl_ms >= each.ttl_max_ms)
        session = next(longest, None) or self._session(ttl_ms)
        await session.connection()
        if ttl_ms > session.ttl_max_ms:
            raise wire.Forbidden(
                f"the longest ttl that it grants is {session.ttl_max_ms / 1000:g} s (3/4 of its "
                f"maxSessionTimeout of {session.timeout_ms / 1000:g} s); got ttl={ttl_ms / 1000:g}"
            )
        return session

    def _any_session(self) -> Session:
        return next(self._live(), None) or self._session(_USUAL_TTL_MS)

    def _live(self) -> Iterator[Session]:
        return (session for session in self._sessions.values() if not session.is_over)

    def _session(self, ttl_ms: int) -> Session:
        if self._is_closed:
            raise NoAnswer("the client was closed")
        ttl_s = math.ceil(ttl_ms / 1000)
        if ttl_s not in self._sessions or self._sessions[ttl_s].is_over:
            self._sessions[ttl_s] = Session(self._url, self._tls, ttl_s, self._request_timeout)
        if self._sweeping is None:
            self._sweep()
        return self._sessions[ttl_s]

    def _sweep(self) -> None:
        now = clock.now()
        self._drop_lines(listed_before=now - _SWEEP_S)
        used = {session for session, _ in self._lines}
        for ttl_s, session in tuple(self._sessions.items()):
            if session not in used and session.used_at < now - _IDLE_S:
                self._requests.start(self._sessions.pop(ttl_s).aclose())
            elif session.may_have_strays:
                self._requests.start(self._delete_strays(session))
        loop = asyncio.get_running_loop()
        self._sweeping = loop.call_later(_SWEEP_S, self._sweep) if self._sessions else None

    async def _delete_strays(self, session: Session) -> None:
        """It does not count as a use of *session*: the end of an idle one deletes them too."""
        if (asked := session.tell(wire.OUR_NODES)) and (reply := await asked):
            stems = {place.stem for line in self._lines.values() for place in line.places}
            for path in reply.texts():
                if path.rpartition("/")[2].rstrip("-0123456789") not in stems:
                    session.tell(wire.delete(path))

    def _drop_lines(self, *, listed_before: float) -> None:
        for key, line in tuple(self._lines.items()):
            if not line.places and line.listed_at < listed_before:
                del self._lines[key]
                # The server removes empty containers too, but only 10,000 in a minute.
                if line.is_made or not line.nodes:
                    line.session.tell(wire.delete(line.path))


async def _answer_about(name: str, request: asyncio.Task[_T], within: float) -> _T:
    try:
        return await answer(request, within)
    except wire.Forbidden as error:
        raise NotAllowedError(f"ZooKeeper refuses {name!r}: {error}", name=name) from None


def _escaped(text: str) -> str:
    """A path has no NUL and no emoji; and a slash or a brace is not to mean anything."""
    return quote(text, safe=":")
