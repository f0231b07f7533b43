"""A session of ZooKeeper: what our nodes hang on, over one connection after the other.

How to think about it: the leader ends a session, with all its nodes, when it has heard nothing of
it for its time-out. The event loop itself sends the pings. So if the loop stands still the session
ends, as a lease must.

Our server may be a follower. That one answers pings also when it is cut off, and it tells the
leader of us only twice in a tick. So a ping counts only if a write succeeds half a tick later.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import ssl
import struct
from collections import deque
from typing import Final

from ..._core import clock
from ..._core.backend import NoAnswer
from ..._core.tasks import stop
from ..resolver import Address, AddressRotation
from ..urls import Url
from . import protocol as wire
from .protocol import Connection, Forbidden

# Shares of the time-out. It has two ticks or more, so a quarter may pass until the leader knows of
# a ping. A twelfth may pass between two pings. That leaves two thirds for a lease.
_UNTOLD_SHARE, _LEASE_SHARE = 1 / 4, 2 / 3
# The longest time-out of a server has many ticks.
_UNTOLD_SHARE_OF_LONGEST, _LEASE_SHARE_OF_LONGEST = 1 / 8, 3 / 4
_PINGS: Final = 16  # In one time-out.
_TIMEOUT_MAX_MS: Final = 0x7FFFFFFF
_CLOSE_S: Final = 1.0


class Session:
    """For leases of *ttl_s* seconds. It connects when first asked, and again until it is over.

    `timeout_ms` is what the server has granted; 0 until then.
    """

    def __init__(
        self, url: Url, tls: ssl.SSLContext | None, ttl_s: int, request_timeout: float
    ) -> None:
        self.url = url
        self.timeout_ms = 0
        self.is_over = False
        self.may_have_strays = False  # A create got no answer, and its node was not found.
        self.used_at = clock.now()
        self.tls = tls
        self._asked_ms = round(ttl_s * 1000 / _LEASE_SHARE)
        self._request_timeout = request_timeout
        self.servers = AddressRotation(random.sample(url.endpoints, len(url.endpoints)))
        self._identity = bytes(8) + wire.pack(bytes(16))  # Its id and its password.
        self._connection: Connection | None = None
        self._trouble: Exception | None = None  # Why no server took it.
        self._news = asyncio.Event()
        self._connecting: asyncio.Task[None] | None = None
        self._known_at = 0.0  # The leader has heard of us then, or later.
        self._pings: deque[tuple[float, float]] = deque(maxlen=_PINGS)  # Sent, answered.

    @property
    def is_longest(self) -> bool:
        """Whether the server gave less than was asked for."""
        return 0 < self.timeout_ms < self._asked_ms

    @property
    def ttl_max_ms(self) -> int:
        share = _LEASE_SHARE_OF_LONGEST if self.is_longest else _LEASE_SHARE
        return round(self.timeout_ms * share)

    def deadline(self, ttl_ms: int) -> float:
        """That of a lease, if a write succeeds which is sent now.

        It is less than *ttl_ms* away only if pings were left out, for the loop stood still.
        """
        now = clock.now()
        share = _UNTOLD_SHARE_OF_LONGEST if self.is_longest else _UNTOLD_SHARE
        while self._pings and self._pings[0][1] + self.timeout_ms * share / 1000 <= now:
            self._known_at = self._pings.popleft()[0]
        return min(clock.deadline(now, ttl_ms), clock.deadline(self._known_at, self.timeout_ms))

    async def connection(self) -> Connection:
        """Waits until it has one, or each server was tried.

        Raises:
            NoAnswer, Forbidden: No server took it; or it is over.
        """
        self.used_at = clock.now()
        # So short a lease would be over before the next ping counts. A greeting counts at once.
        left_ms = (self.deadline(self.timeout_ms) - self.used_at) * 1000
        if self._connection is not None and left_ms < self.ttl_max_ms / 2:
            self._connection.end("too many pings were left out")
        while not self.is_over:
            if self._connection is not None and not self._connection.ended.done():
                return self._connection
            self._begin_to_connect()
            if isinstance(self._trouble, Forbidden):
                raise Forbidden(self._trouble)
            if self._trouble is not None:
                raise NoAnswer(self._trouble) from self._trouble.__cause__
            self._news.clear()
            await self._news.wait()
        raise NoAnswer("the session has expired")

    def tell(self, request: bytes) -> wire.Answer | None:
        """Send it only if that can be done now."""
        if self._connection is None or self._connection.ended.done():
            return None
        return self._connection.ask(request)

    async def aclose(self, *, keeps_nodes: bool = False) -> None:
        """Its nodes go at once; after its time-out if it *keeps_nodes*, or gets no answer."""
        try:
            with contextlib.suppress(NoAnswer, Forbidden, TimeoutError):
                async with asyncio.timeout(min(_CLOSE_S, self._request_timeout)):
                    if self.timeout_ms and not keeps_nodes:
                        connection = await self.connection()
                        self.is_over = True
                        await connection.ask(wire.CLOSE)
        finally:
            self.is_over = True
            if self._connection is not None:
                self._connection.end("the connection was closed")
            await stop(self._connecting)

    def _begin_to_connect(self) -> None:
        if not self.is_over and (self._connecting is None or self._connecting.done()):
            self._connecting = asyncio.create_task(self._connect(), name="aiodlock connecting")
            self._connecting.add_done_callback(lambda _: self._news.set())

    async def _connect(self) -> None:
        """Until a server answers. Bound: each is tried twice a second, in the long run."""
        if self._connection is not None:
            self.servers.skip(self.servers.current)
        for rounds in itertools.count(1):
            failures: list[tuple[Address, Exception]] = []
            while len(failures) < len(self.servers):
                server = self.servers.current
                try:
                    async with asyncio.timeout(self._connect_timeout(rounds, len(failures))):
                        server = await self.servers.refresh()
                    await self._visit(server, self._connect_timeout(rounds, len(failures)))
                    return
                except (OSError, NoAnswer, Forbidden) as error:
                    failures.append((server, error))
                    self.servers.skip(server)
            self._trouble = _combine_failures(failures)
            self._news.set()
            pause = clock.growing(rounds, first_s=0.02, most_s=0.5)
            await asyncio.sleep(clock.jittered(pause, random.random()))

    def _connect_timeout(self, rounds: int, failures: int) -> float:
        """Return a short timeout in the first round, so a request can reach another server."""
        is_hurried = rounds == 1 and failures < len(self.servers) - 1
        return self._patience_s / 2 if is_hurried else self._request_timeout

    @property
    def _patience_s(self) -> float:
        """A silent server is left while there is time to save the session on another."""
        return min(self._request_timeout, self.timeout_ms / 5000 or self._request_timeout)

    async def _visit(self, server: Address, limit_s: float) -> None:
        """Connect to *server*, or learn from it that the session is over."""
        async with asyncio.timeout(limit_s):
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: Connection(limit_s),
                server.ip,
                server.endpoint.port,
                ssl=self.tls,
                server_hostname=server.endpoint.host if self.tls else None,
            )
        try:
            await self._greet(connection)
            if self.is_over:
                return
            if self.url.user:
                await connection.ask(wire.login(self.url.user, self.url.password))
            await connection.ask(wire.SYNC)
            connection.patience_s = self._patience_s
            self._connection, self._trouble = connection, None
            connection.ended.add_done_callback(lambda _: self._begin_to_connect())
            self._ping(connection)
        finally:
            if connection is not self._connection:
                connection.end("the connection was closed")

    async def _greet(self, connection: Connection) -> None:
        # Other clients name the last transaction that they saw. A server that has lost its data
        # would then refuse them for ever. We name none, and have the server catch up instead.
        sent_at, asked_ms = clock.now(), min(self._asked_ms, _TIMEOUT_MAX_MS)
        greeting = struct.pack(">iqi", 0, 0, self.timeout_ms or asked_ms) + self._identity + b"\0"
        reply = await connection.greet(greeting)
        assert reply is not None
        _, timeout_ms = reply.number(), reply.number()
        if timeout_ms <= 0:
            self.is_over = True
            return
        self._identity = reply.take(8) + wire.pack(reply.take(reply.number()))
        self.timeout_ms = min(timeout_ms, self.timeout_ms or timeout_ms)
        self._known_at = sent_at  # The leader itself has taken the greeting.
        self._pings.clear()

    def _ping(self, connection: Connection) -> None:
        """By a timer: the end of `asyncio.run` cancels each task, and then blocks still release."""

        def note(answer: wire.Answer) -> None:
            if answer.exception() is None:
                self._pings.append((sent_at, clock.now()))

        if not connection.ended.done():
            sent_at, pause = clock.now(), self.timeout_ms / 1000 / _PINGS
            connection.ask(wire.PING).add_done_callback(note)
            asyncio.get_running_loop().call_later(pause, self._ping, connection)


def _combine_failures(failures: list[tuple[Address, Exception]]) -> Exception:
    """Return a permanent error only if every server refused, since one may be misconfigured."""
    _, last = failures[-1]
    if all(isinstance(error, Forbidden) for _, error in failures):
        return last
    combined = NoAnswer(
        "; ".join(f"{server}: {str(error) or 'no answer'}" for server, error in failures)
    )
    combined.__cause__ = last
    return combined
