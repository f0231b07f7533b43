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
from ..._core.backend import TransientError
from ..._core.tasks import cancel_and_wait
from ..resolver import AddressRotation, ServerAddress
from ..urls import ParsedUrl
from . import protocol
from .protocol import RequestDeniedError, ZooKeeperConnection

# Shares of the time-out. It has two ticks or more, so a quarter may pass until the leader knows of
# a ping. A twelfth may pass between two pings. That leaves two thirds for a lease.
_PING_LAG_RATIO, _LEASE_RATIO = 1 / 4, 2 / 3
# The longest time-out of a server has many ticks.
_CAPPED_PING_LAG_RATIO, _CAPPED_LEASE_RATIO = 1 / 8, 3 / 4
_PINGS_PER_TIMEOUT: Final = 16  # In one time-out.
_MAX_TIMEOUT_MS: Final = 0x7FFFFFFF
_CLOSE_TIMEOUT_S: Final = 1.0


class ZooKeeperSession:
    """For leases of *ttl_s* seconds. It connects when first asked, and again until it is over.

    `timeout_ms` is what the server has granted; 0 until then.
    """

    def __init__(
        self, url: ParsedUrl, tls: ssl.SSLContext | None, ttl_s: int, request_timeout: float
    ) -> None:
        self.url = url
        self.timeout_ms = 0
        self.has_ended = False
        self.may_have_orphans = False  # A create got no answer, and its node was not found.
        self.last_used_at = clock.now()
        self.tls = tls
        self._requested_timeout_ms = round(ttl_s * 1000 / _LEASE_RATIO)
        self._request_timeout = request_timeout
        self.servers = AddressRotation(random.sample(url.endpoints, len(url.endpoints)))
        self._credentials = bytes(8) + protocol.pack_fields(bytes(16))  # Its id and its password.
        self._connection: ZooKeeperConnection | None = None
        self._last_error: Exception | None = None  # Why no server took it.
        self._state_changed = asyncio.Event()
        self._connect_task: asyncio.Task[None] | None = None
        self._confirmed_at = 0.0  # The leader has heard of us then, or later.
        self._pings: deque[tuple[float, float]] = deque(
            maxlen=_PINGS_PER_TIMEOUT
        )  # Sent, answered.

    @property
    def is_timeout_capped(self) -> bool:
        """Whether the server gave less than was asked for."""
        return 0 < self.timeout_ms < self._requested_timeout_ms

    @property
    def max_ttl_ms(self) -> int:
        ratio = _CAPPED_LEASE_RATIO if self.is_timeout_capped else _LEASE_RATIO
        return round(self.timeout_ms * ratio)

    def compute_deadline(self, ttl_ms: int) -> float:
        """That of a lease, if a write succeeds which is sent now.

        It is less than *ttl_ms* away only if pings were left out, for the loop stood still.
        """
        now = clock.now()
        ratio = _CAPPED_PING_LAG_RATIO if self.is_timeout_capped else _PING_LAG_RATIO
        while self._pings and self._pings[0][1] + self.timeout_ms * ratio / 1000 <= now:
            self._confirmed_at = self._pings.popleft()[0]
        return min(
            clock.compute_deadline(now, ttl_ms),
            clock.compute_deadline(self._confirmed_at, self.timeout_ms),
        )

    async def get_connection(self) -> ZooKeeperConnection:
        """Waits until it has one, or each server was tried.

        Raises:
            NoAnswer, Forbidden: No server took it; or it is over.
        """
        self.last_used_at = clock.now()
        # So short a lease would be over before the next ping counts. A greeting counts at once.
        remaining_ms = (self.compute_deadline(self.timeout_ms) - self.last_used_at) * 1000
        if self._connection is not None and remaining_ms < self.max_ttl_ms / 2:
            self._connection.abort("too many pings were missed")
        while not self.has_ended:
            if self._connection is not None and not self._connection.closed.done():
                return self._connection
            self._start_connecting()
            if isinstance(self._last_error, RequestDeniedError):
                raise RequestDeniedError(self._last_error)
            if self._last_error is not None:
                raise TransientError(self._last_error) from self._last_error.__cause__
            self._state_changed.clear()
            await self._state_changed.wait()
        raise TransientError("the session has expired")

    def send_if_connected(self, request: bytes) -> protocol.ReplyFuture | None:
        """Send it only if that can be done now."""
        if self._connection is None or self._connection.closed.done():
            return None
        return self._connection.request(request)

    async def aclose(self, *, keep_znodes: bool = False) -> None:
        """Its nodes go at once; after its time-out if it *keep_znodes*, or gets no answer."""
        try:
            with contextlib.suppress(TransientError, RequestDeniedError, TimeoutError):
                async with asyncio.timeout(min(_CLOSE_TIMEOUT_S, self._request_timeout)):
                    if self.timeout_ms and not keep_znodes:
                        connection = await self.get_connection()
                        self.has_ended = True
                        await connection.request(protocol.CLOSE)
        finally:
            self.has_ended = True
            if self._connection is not None:
                self._connection.abort("the connection was closed")
            await cancel_and_wait(self._connect_task)

    def _start_connecting(self) -> None:
        if not self.has_ended and (self._connect_task is None or self._connect_task.done()):
            self._connect_task = asyncio.create_task(self._connect(), name="aiodlock connect")
            self._connect_task.add_done_callback(lambda _: self._state_changed.set())

    async def _connect(self) -> None:
        """Until a server answers. Bound: each is tried twice a second, in the long run."""
        if self._connection is not None:
            self.servers.skip(self.servers.current)
        for attempt in itertools.count(1):
            failures: list[tuple[ServerAddress, Exception]] = []
            while len(failures) < len(self.servers):
                server = self.servers.current
                try:
                    async with asyncio.timeout(self._get_connect_timeout(attempt, len(failures))):
                        server = await self.servers.refresh()
                    await self._connect_to_server(
                        server, self._get_connect_timeout(attempt, len(failures))
                    )
                    return
                except (OSError, TransientError, RequestDeniedError) as error:
                    failures.append((server, error))
                    self.servers.skip(server)
            self._last_error = _combine_failures(failures)
            self._state_changed.set()
            delay = clock.compute_backoff(attempt, initial_s=0.02, max_s=0.5)
            await asyncio.sleep(clock.apply_jitter(delay, random.random()))

    def _get_connect_timeout(self, attempt: int, failure_count: int) -> float:
        """Return a short timeout in the first round, so a request can reach another server."""
        should_fail_fast = attempt == 1 and failure_count < len(self.servers) - 1
        return self._read_timeout_s / 2 if should_fail_fast else self._request_timeout

    @property
    def _read_timeout_s(self) -> float:
        """A silent server is left while there is time to save the session on another."""
        return min(self._request_timeout, self.timeout_ms / 5000 or self._request_timeout)

    async def _connect_to_server(self, server: ServerAddress, timeout_s: float) -> None:
        """Connect to *server*, or learn from it that the session is over."""
        async with asyncio.timeout(timeout_s):
            _, connection = await asyncio.get_running_loop().create_connection(
                lambda: ZooKeeperConnection(timeout_s),
                server.ip,
                server.endpoint.port,
                ssl=self.tls,
                server_hostname=server.endpoint.host if self.tls else None,
            )
        try:
            await self._handshake(connection)
            if self.has_ended:
                return
            if self.url.user:
                await connection.request(protocol.pack_auth(self.url.user, self.url.password))
            await connection.request(protocol.SYNC)
            connection.read_timeout_s = self._read_timeout_s
            self._connection, self._last_error = connection, None
            connection.closed.add_done_callback(lambda _: self._start_connecting())
            self._ping(connection)
        finally:
            if connection is not self._connection:
                connection.abort("the connection was closed")

    async def _handshake(self, connection: ZooKeeperConnection) -> None:
        # Other clients name the last transaction that they saw. A server that has lost its data
        # would then refuse them for ever. We name none, and have the server catch up instead.
        sent_at, requested_ms = clock.now(), min(self._requested_timeout_ms, _MAX_TIMEOUT_MS)
        connect_request = (
            struct.pack(">iqi", 0, 0, self.timeout_ms or requested_ms) + self._credentials + b"\0"
        )
        reply = await connection.handshake(connect_request)
        assert reply is not None
        _, timeout_ms = reply.read_int(), reply.read_int()
        if timeout_ms <= 0:
            self.has_ended = True
            return
        self._credentials = reply.read_bytes(8) + protocol.pack_fields(
            reply.read_bytes(reply.read_int())
        )
        self.timeout_ms = min(timeout_ms, self.timeout_ms or timeout_ms)
        self._confirmed_at = sent_at  # The leader itself has taken the greeting.
        self._pings.clear()

    def _ping(self, connection: ZooKeeperConnection) -> None:
        """By a timer: the end of `asyncio.run` cancels each task, and then blocks still release."""

        def on_pong(future: protocol.ReplyFuture) -> None:
            if future.exception() is None:
                self._pings.append((sent_at, clock.now()))

        if not connection.closed.done():
            sent_at, delay = clock.now(), self.timeout_ms / 1000 / _PINGS_PER_TIMEOUT
            connection.request(protocol.PING).add_done_callback(on_pong)
            asyncio.get_running_loop().call_later(delay, self._ping, connection)


def _combine_failures(failures: list[tuple[ServerAddress, Exception]]) -> Exception:
    """Return a permanent error only if every server refused, since one may be misconfigured."""
    _, last_error = failures[-1]
    if all(isinstance(error, RequestDeniedError) for _, error in failures):
        return last_error
    details = "; ".join(f"{server}: {str(error) or 'timed out'}" for server, error in failures)
    combined = TransientError(f"cannot connect to ZooKeeper at {details}")
    combined.__cause__ = last_error
    return combined
