"""One connection to one server of ZooKeeper, with the few requests that a lock needs.

How to think about it: each message is its length, then its fields. A request has a number; the
server does the requests in their order, and answers them in that order. Between the answers come
events, which say that a watched node is gone.

Source: `zookeeper.jute`, `ZooDefs` and `KeeperException` in ZooKeeper's source.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, cast

from ..._core import clock
from ..._core.backend import TransientError

# What a request is, and what kind of node it makes.
_DELETE, _EXISTS, _GET_DATA, _SET_DATA, _GET_CHILDREN, _SYNC, _GET_EPHEMERALS = (
    2,
    3,
    4,
    5,
    8,
    9,
    103,
)
_PING, _CREATE, _CREATE_CONTAINER, _AUTH, _CLOSE = 11, 15, 19, 100, -11
PERSISTENT, EPHEMERAL_SEQUENTIAL, CONTAINER = 0, 3, 4
_ANY_VERSION, _ALL_PERMISSIONS = -1, 31
_RESERVED_XIDS: Final = {_PING: -2, _AUTH: -4}
_WATCH_XID, _NODE_DELETED = -1, 2

_NO_EFFECT_CODES: Final = (-101, -110, -111)  # No such node; it is there already; it is not empty.
_DENIED_MESSAGES: Final = {
    -6: "the server is older than 3.6",
    -8: "the path in the URL is not valid on this server",
    -102: "the znode belongs to another user, or the password is wrong",
    -108: "the path contains an ephemeral znode",
    -114: "the server rejected the ACL for this user",
    -115: "authentication failed",
    -120: "the server only supports local sessions",
    -124: "the server requires another authentication scheme, such as SASL",
    -125: "the quota for the path is exceeded",
}
# More than a list of 500,000 names; less than the first letters of any text protocol.
_MAX_MESSAGE_BYTES: Final = 1 << 27
# How soon it counts that `read_timeout_s` has become shorter.
_TIMEOUT_CHECK_INTERVAL_S: Final = 0.25


class RequestDeniedError(Exception):
    """The server refuses a request, and would do so again."""


def pack_fields(*fields: int | str | bytes) -> bytes:
    """A number as 32 bits, a text behind its length."""
    parts = []
    for field in fields:
        if isinstance(field, int):
            parts.append(field.to_bytes(4, signed=True))
        else:
            data = field.encode() if isinstance(field, str) else field
            parts += (len(data).to_bytes(4), data)
    return b"".join(parts)


PING: Final = pack_fields(_PING)
CLOSE: Final = pack_fields(_CLOSE)
SYNC: Final = pack_fields(_SYNC, "/")
"""This server catches up with the leader before it does the next request."""
GET_EPHEMERALS: Final = pack_fields(_GET_EPHEMERALS, "/")
"""Answered by the paths of all nodes of the session."""
GET_CONFIG: Final = pack_fields(_GET_DATA, "/zookeeper/config") + b"\0"


def pack_auth(user: str, password: str) -> bytes:
    """Any password is taken: a wrong one is another user."""
    return pack_fields(_AUTH, 0, "digest", f"{user}:{password}")


def pack_create(path: str, mode: int, *, is_private: bool) -> bytes:
    """Answered by the path with its number, then the node's birth."""
    acl_id = ("auth", "") if is_private else ("world", "anyone")
    opcode = _CREATE_CONTAINER if mode == CONTAINER else _CREATE
    return pack_fields(opcode, path, "", 1, _ALL_PERMISSIONS, *acl_id, mode)


def pack_touch(path: str) -> bytes:
    """A write, so it passes the leader and a majority. Answered by the node's birth."""
    return pack_fields(_SET_DATA, path, "", _ANY_VERSION)


def pack_exists(path: str) -> bytes:
    """Answered by the node's birth."""
    return pack_fields(_EXISTS, path) + b"\0"


def pack_get_children(path: str, *, watch: bool = False) -> bytes:
    """Answered by their count, then their names."""
    return pack_fields(_GET_CHILDREN, path) + bytes([watch])


def pack_delete(path: str) -> bytes:
    """Not done if it has children."""
    return pack_fields(_DELETE, path, _ANY_VERSION)


class ZnodeStat(NamedTuple):
    """The transaction that made a node, and the wall clock of the leader then."""

    czxid: int
    ctime_ms: int


class ReplyReader:
    """The fields of a message, to be read one after the other."""

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._offset = 0

    def read_bytes(self, size: int) -> bytes:
        start, self._offset = self._offset, self._offset + size
        if not start <= self._offset <= len(self._message):
            raise TransientError("the server does not use the ZooKeeper protocol")
        return self._message[start : self._offset]

    def read_int(self) -> int:
        return int.from_bytes(self.read_bytes(4), signed=True)

    def read_string(self) -> str:
        return self.read_bytes(max(0, self.read_int())).decode(errors="replace")

    def read_strings(self) -> list[str]:
        return [self.read_string() for _ in range(self.read_int())]

    def read_stat(self) -> ZnodeStat:
        return ZnodeStat(*struct.unpack(">q8xq", self.read_bytes(24)))


ReplyFuture = asyncio.Future[ReplyReader | None]
"""None: not done, for the node is missing, is there already, or is not empty."""


class ZooKeeperConnection(asyncio.Protocol):
    """It ends when it is lost, or owes an answer and says nothing for `read_timeout_s` seconds."""

    _transport: asyncio.Transport

    def __init__(self, read_timeout_s: float) -> None:
        self.read_timeout_s = read_timeout_s
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[str] = self._loop.create_future()
        """Why it has ended."""
        self.watches: dict[str, Callable[[bool], None]] = {}
        """By path. Each is called once: True if the node is gone, False if that is not known."""
        self._last_xid = 0
        self._pending: deque[tuple[int | None, ReplyFuture]] = deque()  # Bound: by its patience.
        self._write_buffer: list[bytes] = []
        self._coalesced: dict[bytes, ReplyFuture] = {}
        self._read_buffer = bytearray()
        self._last_reply_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def handshake(self, connect_request: bytes) -> ReplyFuture:
        """The first message, which has no number."""
        return self._enqueue(connect_request, None, self._create_future())

    def request(self, request: bytes) -> ReplyFuture:
        """All requests of one turn of the loop are written together."""
        return self._enqueue_with_xid(request, self._create_future())

    def request_coalesced(self, request: bytes) -> ReplyFuture:
        """Once for all who ask so in this turn of the loop, behind their other requests."""
        if request not in self._coalesced:
            self._coalesced[request] = self._create_future()
        return asyncio.shield(self._coalesced[request])

    def abort(self, reason: str) -> None:
        if self.closed.done():
            return
        self.closed.set_result(reason)
        self._transport.abort()
        if self._timer is not None:
            self._timer.cancel()
        for future in (*(future for _, future in self._pending), *self._coalesced.values()):
            _fail_future(future, TransientError(reason))
        while self.watches:
            self.watches.popitem()[1](False)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.abort(str(exc or "the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._last_reply_at = clock.now()
        buffer = self._read_buffer
        buffer += data
        try:
            while len(buffer) >= 4:
                end = 4 + int.from_bytes(buffer[:4])
                if end > _MAX_MESSAGE_BYTES:
                    raise TransientError("the server does not use the ZooKeeper protocol")
                if end > len(buffer):
                    return
                self._handle_reply(ReplyReader(bytes(buffer[4:end])))
                del buffer[:end]
        except TransientError as error:
            self.abort(str(error))

    def _handle_reply(self, reply: ReplyReader) -> None:
        xid, code = None, 0
        if not self._pending or self._pending[0][0] is not None:
            xid, code = struct.unpack(">i8xi", reply.read_bytes(16))
        if xid == _WATCH_XID:
            event, _ = reply.read_int(), reply.read_int()
            if watcher := self.watches.pop(reply.read_string(), None):
                watcher(event == _NODE_DELETED)
            return
        if not self._pending or self._pending[0][0] != xid:
            raise TransientError("the server sent an unexpected response")
        if code and code not in _NO_EFFECT_CODES and code not in _DENIED_MESSAGES:
            # Such as "session expired" or "session moved": the next connection finds out more.
            raise TransientError(f"ZooKeeper returned error {code}")
        _, future = self._pending.popleft()
        if code in _DENIED_MESSAGES:
            _fail_future(future, RequestDeniedError(_DENIED_MESSAGES[code]))
        elif not future.done():
            future.set_result(None if code else reply)

    def _create_future(self) -> ReplyFuture:
        if self.closed.done():
            raise TransientError(self.closed.result())
        if not self._write_buffer and not self._coalesced:
            self._loop.call_soon(self._flush)
        return self._loop.create_future()

    def _enqueue_with_xid(self, request: bytes, future: ReplyFuture) -> ReplyFuture:
        self._last_xid = self._last_xid % 0x7FFFFFFF + 1
        xid = _RESERVED_XIDS.get(int.from_bytes(request[:4]), self._last_xid)
        return self._enqueue(pack_fields(xid) + request, xid, future)

    def _enqueue(self, message: bytes, xid: int | None, future: ReplyFuture) -> ReplyFuture:
        self._pending.append((xid, future))
        self._write_buffer.append(pack_fields(message))
        return future

    def _flush(self) -> None:
        if self.closed.done() or self._transport.is_closing():
            return
        while self._coalesced:
            self._enqueue_with_xid(*self._coalesced.popitem())
        if len(self._pending) == len(self._write_buffer):
            self._last_reply_at = clock.now()  # It owed nothing until now.
        self._transport.write(b"".join(self._write_buffer))
        self._write_buffer.clear()
        if self._timer is None:
            self._check_read_timeout()

    def _check_read_timeout(self) -> None:
        self._timer = None
        if len(self._pending) > len(self._write_buffer):
            remaining = self._last_reply_at + self.read_timeout_s - clock.now()
            if remaining > 0:
                self._timer = self._loop.call_later(
                    min(remaining, _TIMEOUT_CHECK_INTERVAL_S), self._check_read_timeout
                )
            else:
                self.abort(f"no response within {self.read_timeout_s:.2g} s")


def _fail_future(future: ReplyFuture, error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.exception()  # Of requests that were sent together, not each is waited for.
