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
from ..._core.backend import NoAnswer

# What a request is, and what kind of node it makes.
_DELETE, _EXISTS, _GET, _SET, _CHILDREN, _SYNC, _EPHEMERALS = 2, 3, 4, 5, 8, 9, 103
_PING, _CREATE, _CREATE_CONTAINER, _LOGIN, _CLOSE = 11, 15, 19, 100, -11
PERSISTENT, EPHEMERAL_SEQUENTIAL, CONTAINER = 0, 3, 4
_ANY_VERSION, _ALL_RIGHTS = -1, 31
_NUMBER_OF: Final = {_PING: -2, _LOGIN: -4}
_EVENT, _NODE_DELETED = -1, 2

_NOT_DONE: Final = (-101, -110, -111)  # No such node; it is there already; it is not empty.
_FORBIDDEN: Final = {
    -6: "the server is older than 3.6",
    -8: "the path of the URL is not valid there",
    -102: "the node belongs to another user, or the password is wrong",
    -108: "an ephemeral node stands in its path",
    -114: "the server takes no access list of this user",
    -115: "the login failed",
    -120: "the server has only local sessions",
    -124: "the server asks for another kind of login, such as SASL",
    -125: "the quota of its path is used up",
}
# More than a list of 500,000 names; less than the first letters of any text protocol.
_MESSAGE_BYTES_MAX: Final = 1 << 27
# How soon it counts that `patience_s` has become shorter.
_LOOK_S: Final = 0.25


class Forbidden(Exception):
    """The server refuses a request, and would do so again."""


def pack(*fields: int | str | bytes) -> bytes:
    """A number as 32 bits, a text behind its length."""
    parts = []
    for field in fields:
        if isinstance(field, int):
            parts.append(field.to_bytes(4, signed=True))
        else:
            data = field.encode() if isinstance(field, str) else field
            parts += (len(data).to_bytes(4), data)
    return b"".join(parts)


PING: Final = pack(_PING)
CLOSE: Final = pack(_CLOSE)
SYNC: Final = pack(_SYNC, "/")
"""This server catches up with the leader before it does the next request."""
OUR_NODES: Final = pack(_EPHEMERALS, "/")
"""Answered by the paths of all nodes of the session."""
CONFIG: Final = pack(_GET, "/zookeeper/config") + b"\0"


def login(user: str, password: str) -> bytes:
    """Any password is taken: a wrong one is another user."""
    return pack(_LOGIN, 0, "digest", f"{user}:{password}")


def create(path: str, kind: int, *, is_private: bool) -> bytes:
    """Answered by the path with its number, then the node's birth."""
    who = ("auth", "") if is_private else ("world", "anyone")
    what = _CREATE_CONTAINER if kind == CONTAINER else _CREATE
    return pack(what, path, "", 1, _ALL_RIGHTS, *who, kind)


def touch(path: str) -> bytes:
    """A write, so it passes the leader and a majority. Answered by the node's birth."""
    return pack(_SET, path, "", _ANY_VERSION)


def exists(path: str) -> bytes:
    """Answered by the node's birth."""
    return pack(_EXISTS, path) + b"\0"


def children(path: str, *, watch: bool = False) -> bytes:
    """Answered by their count, then their names."""
    return pack(_CHILDREN, path) + bytes([watch])


def delete(path: str) -> bytes:
    """Not done if it has children."""
    return pack(_DELETE, path, _ANY_VERSION)


class Birth(NamedTuple):
    """The transaction that made a node, and the wall clock of the leader then."""

    czxid: int
    ctime_ms: int


class Reply:
    """The fields of a message, to be read one after the other."""

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._start = 0

    def take(self, size: int) -> bytes:
        start, self._start = self._start, self._start + size
        if not start <= self._start <= len(self._message):
            raise NoAnswer("the server does not speak ZooKeeper's protocol")
        return self._message[start : self._start]

    def number(self) -> int:
        return int.from_bytes(self.take(4), signed=True)

    def text(self) -> str:
        return self.take(max(0, self.number())).decode(errors="replace")

    def texts(self) -> list[str]:
        return [self.text() for _ in range(self.number())]

    def birth(self) -> Birth:
        return Birth(*struct.unpack(">q8xq", self.take(24)))


Answer = asyncio.Future[Reply | None]
"""None: not done, for the node is missing, is there already, or is not empty."""


class Connection(asyncio.Protocol):
    """It ends when it is lost, or owes an answer and says nothing for `patience_s` seconds."""

    _transport: asyncio.Transport

    def __init__(self, patience_s: float) -> None:
        self.patience_s = patience_s
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[str] = self._loop.create_future()
        """Why it has ended."""
        self.watches: dict[str, Callable[[bool], None]] = {}
        """By path. Each is called once: True if the node is gone, False if that is not known."""
        self._number = 0
        self._pending: deque[tuple[int | None, Answer]] = deque()  # Bound: by its patience.
        self._unsent: list[bytes] = []
        self._shared: dict[bytes, Answer] = {}
        self._unread = bytearray()
        self._heard_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def greet(self, greeting: bytes) -> Answer:
        """The first message, which has no number."""
        return self._put(greeting, None, self._new_answer())

    def ask(self, request: bytes) -> Answer:
        """All requests of one turn of the loop are written together."""
        return self._numbered(request, self._new_answer())

    def ask_last(self, request: bytes) -> Answer:
        """Once for all who ask so in this turn of the loop, behind their other requests."""
        if request not in self._shared:
            self._shared[request] = self._new_answer()
        return asyncio.shield(self._shared[request])

    def end(self, why: str) -> None:
        if self.ended.done():
            return
        self.ended.set_result(why)
        self._transport.abort()
        if self._timer is not None:
            self._timer.cancel()
        for answer in (*(answer for _, answer in self._pending), *self._shared.values()):
            _fail(answer, NoAnswer(why))
        while self.watches:
            self.watches.popitem()[1](False)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.end(str(exc or "the server closed the connection"))

    def data_received(self, data: bytes) -> None:
        self._heard_at = clock.now()
        unread = self._unread
        unread += data
        try:
            while len(unread) >= 4:
                end = 4 + int.from_bytes(unread[:4])
                if end > _MESSAGE_BYTES_MAX:
                    raise NoAnswer("the server does not speak ZooKeeper's protocol")
                if end > len(unread):
                    return
                self._read(Reply(bytes(unread[4:end])))
                del unread[:end]
        except NoAnswer as error:
            self.end(str(error))

    def _read(self, reply: Reply) -> None:
        number, code = None, 0
        if not self._pending or self._pending[0][0] is not None:
            number, code = struct.unpack(">i8xi", reply.take(16))
        if number == _EVENT:
            event, _ = reply.number(), reply.number()
            if told := self.watches.pop(reply.text(), None):
                told(event == _NODE_DELETED)
            return
        if not self._pending or self._pending[0][0] != number:
            raise NoAnswer("the server answered what was not asked")
        if code and code not in _NOT_DONE and code not in _FORBIDDEN:
            # Such as "session expired" or "session moved": the next connection finds out more.
            raise NoAnswer(f"ZooKeeper answered with error {code}")
        _, answer = self._pending.popleft()
        if code in _FORBIDDEN:
            _fail(answer, Forbidden(_FORBIDDEN[code]))
        elif not answer.done():
            answer.set_result(None if code else reply)

    def _new_answer(self) -> Answer:
        if self.ended.done():
            raise NoAnswer(self.ended.result())
        if not self._unsent and not self._shared:
            self._loop.call_soon(self._write)
        return self._loop.create_future()

    def _numbered(self, request: bytes, answer: Answer) -> Answer:
        self._number = self._number % 0x7FFFFFFF + 1
        number = _NUMBER_OF.get(int.from_bytes(request[:4]), self._number)
        return self._put(pack(number) + request, number, answer)

    def _put(self, message: bytes, number: int | None, answer: Answer) -> Answer:
        self._pending.append((number, answer))
        self._unsent.append(pack(message))
        return answer

    def _write(self) -> None:
        if self.ended.done() or self._transport.is_closing():
            return
        while self._shared:
            self._numbered(*self._shared.popitem())
        if len(self._pending) == len(self._unsent):
            self._heard_at = clock.now()  # It owed nothing until now.
        self._transport.write(b"".join(self._unsent))
        self._unsent.clear()
        if self._timer is None:
            self._notice_silence()

    def _notice_silence(self) -> None:
        self._timer = None
        if len(self._pending) > len(self._unsent):
            left = self._heard_at + self.patience_s - clock.now()
            if left > 0:
                self._timer = self._loop.call_later(min(left, _LOOK_S), self._notice_silence)
            else:
                self.end(f"no answer within {self.patience_s:.2g} s")


def _fail(answer: Answer, error: Exception) -> None:
    if not answer.done():
        answer.set_exception(error)
        answer.exception()  # Of requests that were sent together, not each is waited for.
