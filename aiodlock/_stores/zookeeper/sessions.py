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
import random
import ssl
import struct
from collections import deque
from typing import Final

from ..._core import clock
from ..._core.store import NoAnswer
from ..urls import Endpoint, Url
from . import wire
from .wire import Connection, Forbidden

# A time-out has two ticks or more. So a quarter of it may pass until the leader knows of a ping,
# and a twelfth between two pings; two thirds are left for a lease. The longest has many ticks.
_LEASE_SHARE, _UNTOLD_SHARE = 2 / 3, 1 / 4
_LEASE_SHARE_OF_LONGEST, _UNTOLD_SHARE_OF_LONGEST = 3 / 4, 1 / 8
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
        self.used_at = clock.now()
        self.tls = tls
        self._asked_ms = round(ttl_s * 1000 / _LEASE_SHARE)
        self._request_timeout = request_timeout
        self._servers = deque(random.sample(url.endpoints, len(url.endpoints)))
        self._identity = bytes(8) + wire.pack(bytes(16))  # Its id and its password.
        self._connection: Connection | None = None
        self._trouble: Exception | None = None  # Why no server took it.
        self._news = asyncio.Event()
        self._keeping: asyncio.Task[None] | None = None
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
        while not self.is_over:
            if self._connection is not None and not self._connection.ended.done():
                return self._connection
            # The end of `asyncio.run` cancels every task, and then the blocks want to release.
            if self._keeping is None or self._keeping.done():
                self._keeping = asyncio.create_task(self._keep(), name="aiodlock ZooKeeper session")
                self._keeping.add_done_callback(lambda _: self._news.set())
            if isinstance(self._trouble, Forbidden):
                raise Forbidden(self._trouble)
            if self._trouble is not None:
                raise NoAnswer(self._trouble) from self._trouble.__cause__
            self._news.clear()
            await self._news.wait()
        raise NoAnswer("the session has expired")

    def tell(self, request: bytes) -> None:
        """Send what needs no answer, if that can be done now."""
        if self._connection is not None and not self._connection.ended.done():
            self._connection.ask(request)

    async def aclose(self) -> None:
        """Its nodes go at once; without an answer, after its time-out."""
        try:
            with contextlib.suppress(NoAnswer, Forbidden, TimeoutError):
                async with asyncio.timeout(min(_CLOSE_S, self._request_timeout)):
                    if self.timeout_ms:
                        connection = await self.connection()
                        self.is_over = True
                        await connection.ask(wire.CLOSE)
        finally:
            self.is_over = True
            if self._keeping is not None:
                self._keeping.cancel()
                await asyncio.wait((self._keeping,))

    async def _keep(self) -> None:
        """Bound: each server is tried twice a second, in the long run."""
        failures = 0
        while not self.is_over:
            self._servers.rotate()
            server = self._servers[0]
            # At first a silent server gets only so long that a request can still reach the next.
            is_hurried = failures < len(self._servers) - 1
            limit_s = self._patience_s / 2 if is_hurried else self._request_timeout
            try:
                await self._visit(server, limit_s)
                failures = 0
            except (OSError, NoAnswer, Forbidden) as error:
                failures += 1
                rounds, rest = divmod(failures, len(self._servers))
                if rest == 0:
                    trouble = NoAnswer(f"{server}: {str(error) or 'no answer'}")
                    trouble.__cause__ = error
                    self._trouble = error if isinstance(error, Forbidden) else trouble
                    self._news.set()
                    pause = clock.growing(rounds, first_s=0.02, most_s=0.5)
                    await asyncio.sleep(clock.jittered(pause, random.random()))

    @property
    def _patience_s(self) -> float:
        """A silent server is left while there is time to save the session on another."""
        return min(self._request_timeout, self.timeout_ms / 5000 or self._request_timeout)

    async def _visit(self, server: Endpoint, limit_s: float) -> None:
        """One connection, from its beginning to its end. It raises only if it was of no use."""
        async with asyncio.timeout(limit_s):
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: Connection(limit_s), *server, ssl=self.tls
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
            self._news.set()
            with contextlib.suppress(NoAnswer):
                await self._ping(connection)
        finally:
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

    async def _ping(self, connection: Connection) -> None:
        """Until the connection has ended: `NoAnswer`."""
        while True:
            await asyncio.wait((connection.ended,), timeout=self.timeout_ms / 1000 / _PINGS)
            sent_at = clock.now()
            await connection.ask(wire.PING)
            self._pings.append((sent_at, clock.now()))
