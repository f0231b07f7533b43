"""Over which connection the requests about a key go."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from redis.exceptions import AskError

from ...._core import clock
from ...._core.backend import NoAnswer
from ...._core.tasks import stop
from .multiplexer import Link
from .protocol import FAILURES, Held, Source, too_slow

# The longest pause before a connection is tried again: a last try of 0.1 s has room for it.
_PACE_S: Final = 0.05


class Router(Protocol):
    """Knows the primary of every key, and the connections to the primaries."""

    has_one_primary: bool
    """Whether all keys are on one server, so that a call may have those of several names."""

    def link(self, key: str) -> Link | None:
        """The connection that carries requests about *key*, if it is there now."""

    async def linked(self, key: str, within: float) -> Link:
        """The same, made if need be; what goes wrong comes out as redis-py says it."""

    def node(self, key: str) -> str:
        """Which primary has *key*, as far as is known."""

    async def source(self, key: str) -> Source:
        """Where a connection can be borrowed, now that the link of *key* is silent."""

    async def redirect(self, error: AskError) -> Source:
        """Where a request that was answered with *error* (MOVED or ASK) belongs."""

    def doubt(self, key: str) -> None:
        """Look for a new primary of *key*, because the current one says the cluster is down."""

    async def confirm(self, held: Held) -> None:
        """Raise redis-py's `ConnectionError` if a borrowed connection's server was replaced."""

    async def inbox_source(self, within: float) -> Source:
        """Where the connection for messages comes from; asked anew after each loss.

        Where all keys are on one server, not before there is a connection for requests: if the
        address is moved between the two, nobody must listen at the old server, and ask the new one.
        """

    async def aclose(self) -> None:
        """Every task has ended, and every connection is given back."""


class Primary:
    """One server, with its link: made anew when it was lost and one is needed, once for all."""

    has_one_primary = True

    def __init__(self, source: Source, on_lost: Callable[[], None], request_timeout: float) -> None:
        self._link: Link | None = None
        self._source = source
        self._request_timeout = request_timeout
        self._on_lost = on_lost
        self._connecting: asyncio.Task[BaseException | None] | None = None
        self._failures = 0
        self._failure: Exception | None = None  # What the last try to connect, or to ask, met.
        self._is_closed = False
        self._closing: set[asyncio.Task[None]] = set()

    def link(self, key: str) -> Link | None:
        return self._link

    async def linked(self, key: str, within: float) -> Link:
        if self._is_closed:
            raise NoAnswer("the client was closed meanwhile")
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.create_task(self._connect(), name="aiodlock connecting")
        connecting = self._connecting
        await asyncio.wait((connecting,), timeout=within)
        if self._link is not None:
            return self._link
        if not connecting.done() or connecting.cancelled():
            raise too_slow("connection", self._failure)
        error = connecting.result() or NoAnswer("the connection was lost at once")
        # Many raise the same one, and each would add to its traceback.
        raise error.with_traceback(None)

    def node(self, key: str) -> str:
        return ""

    async def source(self, key: str) -> Source:
        return self._source

    async def redirect(self, error: AskError) -> Source:
        raise NoAnswer(
            "this server is one node of a cluster: give LockClient a RedisCluster"
        ) from error

    def doubt(self, key: str) -> None:
        """There is nothing to doubt."""

    async def confirm(self, held: Held) -> None:
        """Do nothing: only the server itself can report that it was replaced."""

    async def inbox_source(self, within: float) -> Source:
        if self._link is None:
            await self.linked("", within)
        return self._source

    async def aclose(self) -> None:
        self._is_closed = True
        await stop(self._connecting)
        if self._link is not None:
            self._link.drop("closed")
        while self._closing:
            await asyncio.wait(tuple(self._closing))

    async def _connect(self) -> BaseException | None:
        """Never raises: several may wait for this, or nobody.

        Paced, for every waiter has a pace of its own: thousands would storm a server that comes up.
        """
        try:
            if self._failures:
                await asyncio.sleep(clock.growing(self._failures, first_s=0.01, most_s=_PACE_S))
            held = await self._take()
        except (NoAnswer, *FAILURES) as error:
            self._failures += 1
            self._failure = error
            return error
        self._failure = None
        link = self._create_link(held)
        if link.closing is None:
            self._link = link
        return None

    def _create_link(self, held: Held) -> Link:
        return Link(held, self._request_timeout, self._forget)

    async def _take(self) -> Held:
        """A connection, in `request_timeout`; the first try has a quarter of it.

        From 3.12 on, asyncio books a write to a transport that was lost under its descriptor. A
        new socket with that number then hears nothing; to give it up clears the books.
        """
        try:
            async with asyncio.timeout(self._request_timeout / 4):
                return await Held.take(self._source)
        except TimeoutError:
            async with asyncio.timeout(self._request_timeout * 3 / 4):
                return await Held.take(self._source)

    def _forget(self, link: Link) -> None:
        if self._link is link:
            self._link = None
        self._failures = 0 if link.has_answered else self._failures + 1
        self._failure = link.refusal
        assert link.closing is not None
        self._closing.add(link.closing)
        link.closing.add_done_callback(self._closing.discard)
        self._on_lost()
