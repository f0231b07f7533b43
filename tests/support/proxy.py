"""A TCP proxy between client and server that loses, delays and withholds what a test asks."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
from collections import Counter, deque
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Literal, Self

ConnectionType = Literal["commands", "inbox"]
SUBSCRIBE_COMMANDS = ("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE")
LINGER_RESET = struct.pack("ii", 1, 0)  # SO_LINGER: on, for no time at all
BUFFER_SIZE = 1 << 16


@dataclass(eq=False)
class FaultRule:
    """A rule for what contains *matching*; the methods of the proxy that make one return it.

    Attributes:
        remaining: How many it will still strike; ``None`` for all.
        hits: How many it has struck.
        exhausted: Set once ``remaining`` is 0.
    """

    matching: bytes
    remaining: int | None
    seconds: float = 0.0
    close: bool = False
    hits: int = 0
    exhausted: asyncio.Event = field(default_factory=asyncio.Event)

    def consume(self, frame: bytes) -> bool:
        if self.remaining == 0 or self.matching not in frame:
            return False
        self.hits += 1
        if self.remaining is not None:
            self.remaining -= 1
            if self.remaining == 0:
                self.exhausted.set()
        return True


class ChaosProxy:
    """``async with ChaosProxy(server.port) as proxy``; clients connect to ``proxy.url``.

    A connection that has subscribed is an inbox: faults on replies pass it by, those on messages
    concern it alone.

    Unless it `is_resp`, it knows no protocol: a request or a reply is what one read brings, a fault
    on a reply strikes the next bytes that the server sends, and no connection is an inbox.

    Attributes:
        port: Where it listens on 127.0.0.1.
        connections: How many were accepted so far.
        requests: How many of each command arrived so far, by its upper-case name.
    """

    def __init__(
        self, server_port: int, *, tls: ssl.SSLContext | None = None, is_resp: bool = True
    ) -> None:
        self.is_resp = is_resp
        self.port = 0
        self.connections = 0
        self.requests: Counter[str] = Counter()
        self.server_port = server_port
        self.forwarding = asyncio.Event()
        self.forwarding.set()
        self._tls = tls
        self.reply_drops: list[FaultRule] = []
        self.reply_delays: list[FaultRule] = []
        self.request_delays: list[FaultRule] = []
        self.message_drops: list[FaultRule] = []
        self.message_delays: list[FaultRule] = []
        self._connections: set[_RespConnection] = set()

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    @property
    def open_connections(self) -> int:
        return len(self._find_open())

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(
            self._accept, "127.0.0.1", self.port, ssl=self._tls
        )
        self.port = int(self._server.sockets[0].getsockname()[1])
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self._server.close()
        await asyncio.gather(*(connection.aclose() for connection in self._connections))
        await self._server.wait_closed()

    def drop_replies(self, n: int = 1, matching: bytes = b"", *, close: bool = False) -> FaultRule:
        """Swallow the reply to each of the next *n* such requests, which the server has done.

        With *close* the connection is reset when the reply comes. Without it, the next reply on
        that connection answers an earlier request, which no TCP connection does: only where no
        other request follows.
        """
        return _add_fault(self.reply_drops, FaultRule(matching, n, close=close))

    def delay_replies(
        self, seconds: float, matching: bytes = b"", n: int | None = None
    ) -> FaultRule:
        """Deliver replies to such requests late; those behind them on the connection wait too."""
        return _add_fault(self.reply_delays, FaultRule(matching, n, seconds))

    def delay_requests(self, seconds: float, matching: bytes = b"", n: int | None = 1) -> FaultRule:
        """Hold such requests back; they reach the server even if their client has hung up since.

        What the same connection sends behind them waits too, in order.
        """
        return _add_fault(self.request_delays, FaultRule(matching, n, seconds))

    def drop_messages(self, n: int | None = None, matching: bytes = b"message") -> FaultRule:
        """Swallow the next *n* (``None``: all) such messages to inboxes."""
        return _add_fault(self.message_drops, FaultRule(matching, n))

    def delay_messages(
        self, seconds: float, matching: bytes = b"message", n: int | None = 1
    ) -> FaultRule:
        """Deliver such messages to inboxes late; those behind them wait too."""
        return _add_fault(self.message_delays, FaultRule(matching, n, seconds))

    def black_hole(self) -> None:
        """Forward nothing either way, on old and new connections alike; heal() delivers it."""
        self.forwarding.clear()

    def half_open_subscribers(self) -> int:
        """Make the inboxes there are deaf for ever, new ones not; returns how many there were."""
        subscribers = self._find_open("inbox")
        for connection in subscribers:
            connection.drops_responses = True
        return len(subscribers)

    def send_to_subscribers(self, frame: bytes) -> None:
        for connection in self._find_open("inbox"):
            connection._client.write(frame)

    def heal(self, *, deliver: bool = True) -> None:
        """End the black hole, and every fault for what arrives from now on.

        Unless it is to *deliver*, what the black hole held is lost, and its connections are reset.
        """
        rules = (self.reply_drops, self.reply_delays, self.request_delays)
        for faults in (*rules, self.message_drops, self.message_delays):
            faults.clear()
        if not deliver:
            for connection in self._connections:
                connection.drops_buffered = True
                connection.reset()
        self.forwarding.set()

    def kill_connections(self, only: ConnectionType | None = None) -> int:
        """Reset (RST) the clients' connections, all or of one kind; returns how many there were.

        Requests that are held back are still delivered.
        """
        connections = self._find_open(only)
        for connection in connections:
            connection.reset()
        return len(connections)

    def _find_open(self, only: ConnectionType | None = None) -> list[_RespConnection]:
        wanted = (False, True) if only is None else (only == "inbox",)
        return [
            connection
            for connection in self._connections
            if connection.is_open and connection.is_subscriber in wanted
        ]

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        connection = (_RespConnection if self.is_resp else _RawConnection)(self, writer)
        self._connections.add(connection)
        # Cancelled by end() only; asyncio would report that as an error of this callback.
        with contextlib.suppress(asyncio.CancelledError):
            await connection.run(reader)
        self._connections.discard(connection)


class _RespConnection:
    def __init__(self, proxy: ChaosProxy, client: asyncio.StreamWriter) -> None:
        self._proxy = proxy
        self._client = client
        self._task = asyncio.current_task()
        # What becomes of the replies still to come: (the fault that drops it, seconds of delay).
        self._reply_faults: deque[tuple[FaultRule | None, float]] = deque()
        self.is_open = True
        self.is_subscriber = False
        self.drops_responses = False
        self.drops_buffered = False

    async def run(self, from_client: asyncio.StreamReader) -> None:
        try:
            from_server, server = await asyncio.open_connection(
                "127.0.0.1", self._proxy.server_port
            )
        except OSError:
            return self.reset()
        try:
            async with asyncio.TaskGroup() as group:
                to_server = _DelayedWriter(self, server)
                to_client = _DelayedWriter(self, self._client)
                group.create_task(self._forward_requests(from_client, to_server))
                group.create_task(self._forward_replies(from_server, to_client))
                group.create_task(to_server.run())
                group.create_task(to_client.run())
        finally:
            self.is_open = False
            self._client.close()
            server.close()

    async def aclose(self) -> None:
        self.reset()
        assert self._task is not None
        self._task.cancel()
        await asyncio.wait({self._task})

    def reset(self) -> None:
        self.is_open = False
        if not self._client.is_closing():
            if sock := self._client.get_extra_info("socket"):  # A virtual connection has none.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            self._client.transport.abort()

    async def _forward_requests(self, reader: asyncio.StreamReader, output: _DelayedWriter) -> None:
        async for request in _read_frames(reader):
            command = request.split(b"\r\n", 3)[2].decode().upper()
            self._proxy.requests[command] += 1
            self.is_subscriber = self.is_subscriber or command in SUBSCRIBE_COMMANDS
            drop = _match_fault(self._proxy.reply_drops, request)
            self._reply_faults.append((drop, _match_delay(self._proxy.reply_delays, request)))
            output.put(request, _match_delay(self._proxy.request_delays, request))
        self.is_open = False
        output.put(None)

    async def _forward_replies(self, reader: asyncio.StreamReader, output: _DelayedWriter) -> None:
        async for frame in _read_frames(reader):
            if self.is_subscriber:
                if not self.drops_responses and not _match_fault(self._proxy.message_drops, frame):
                    output.put(frame, _match_delay(self._proxy.message_delays, frame))
            elif frame.startswith(b">"):  # a push answers nothing
                output.put(frame)
            else:
                drop, delay = self._reply_faults.popleft()
                if drop is None:
                    output.put(frame, delay)
                elif drop.close:
                    self.reset()
        output.put(None)


class _RawConnection(_RespConnection):
    async def _forward_requests(self, reader: asyncio.StreamReader, output: _DelayedWriter) -> None:
        async for request in _read_chunks(reader):
            drop = _match_fault(self._proxy.reply_drops, request)
            if (delay := _match_delay(self._proxy.reply_delays, request)) or drop:
                self._reply_faults.append((drop, delay))
            output.put(request, _match_delay(self._proxy.request_delays, request))
        self.is_open = False
        output.put(None)

    async def _forward_replies(self, reader: asyncio.StreamReader, output: _DelayedWriter) -> None:
        async for reply in _read_chunks(reader):
            drop, delay = self._reply_faults.popleft() if self._reply_faults else (None, 0.0)
            if drop is not None:
                self.drops_responses = True  # What follows a gap would make no sense.
                if drop.close:
                    self.reset()
            if not self.drops_responses:
                output.put(reply, delay)
        output.put(None)


class _DelayedWriter:
    def __init__(self, connection: _RespConnection, writer: asyncio.StreamWriter) -> None:
        self._connection = connection
        self._writer = writer
        self._queue: asyncio.Queue[tuple[bytes | None, float]] = asyncio.Queue()
        self._now = asyncio.get_running_loop().time

    def put(self, frame: bytes | None, delay_s: float = 0.0) -> None:
        self._queue.put_nowait((frame, self._now() + delay_s))

    async def run(self) -> None:
        while True:
            frame, due = await self._queue.get()
            if due > self._now():
                await asyncio.sleep(due - self._now())
            await self._connection._proxy.forwarding.wait()
            if frame is None:
                break
            if not self._connection.drops_buffered and not self._writer.is_closing():
                self._writer.write(frame)
        self._writer.close()


def _add_fault(faults: list[FaultRule], fault: FaultRule) -> FaultRule:
    faults.append(fault)
    return fault


def _match_fault(faults: list[FaultRule], frame: bytes) -> FaultRule | None:
    return next((fault for fault in faults if fault.consume(frame)), None)


def _match_delay(faults: list[FaultRule], frame: bytes) -> float:
    fault = _match_fault(faults, frame)
    return fault.seconds if fault else 0.0


async def _read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """What each read brings, until the end or a reset."""
    with contextlib.suppress(ConnectionError):
        while chunk := await reader.read(BUFFER_SIZE):
            yield chunk


async def _read_frames(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Each whole RESP value as its bytes."""
    pending = b""
    async for chunk in _read_chunks(reader):
        pending += chunk
        start = 0
        while (end := find_frame_end(pending, start)) is not None:
            yield pending[start:end]
            start = end
        pending = pending[start:]


def find_frame_end(data: bytes, start: int) -> int | None:
    r"""Where the RESP2 or RESP3 value that begins at *start* ends; ``None``: not all of it is here.

    >>> frame_end(b"*2\r\n$1\r\na\r\n:1\r\n+OK\r\n", 0)
    15
    """
    eol = data.find(b"\r\n", start)
    if eol < 0:
        return None
    type_byte, end = data[start : start + 1], eol + 2
    if type_byte in b"$=!":
        length = int(data[start + 1 : eol])
        end += length + 2 if length >= 0 else 0
        return end if end <= len(data) else None
    if type_byte in b"*~>%":
        count = int(data[start + 1 : eol]) * (2 if type_byte == b"%" else 1)
        for _ in range(count):
            inner = find_frame_end(data, end)
            if inner is None:
                return None
            end = inner
    return end
