"""Bytes out, replies in, over a connection that redis-py has opened and logged in.

redis-py's own streams cost as much as a lease does: a task that reads, a coroutine for each send.
So we take its transport over. Where there is none (fakeredis), or where somebody has replaced how a
connection sends or reads (a tap, a tracer), redis-py's streams are used.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

import hiredis
from redis.asyncio import Connection
from redis.asyncio.connection import BaseParser  # type: ignore[attr-defined]
from redis.exceptions import RedisError

from .wire import Held, as_reply

_NO_MORE: Final = object()
_REPLACEABLE: Final = ("send_packed_command", "read_response")


class Listener(Protocol):
    """Who speaks over a stream; called in the loop, between two awaits of everybody else."""

    def wake(self) -> None:
        """The server has sent something."""

    def hear(self, reply: Any) -> None:
        """The next reply, or the exception that it is."""

    def flush(self) -> None:
        """There is room to write again."""

    def drop(self, cause: Exception | str) -> None:
        """The connection has ended."""


class Stream(Protocol):
    """One connection, until its `Held` is given back."""

    is_full: bool

    @property
    def is_closed(self) -> bool: ...

    def write(self, data: bytes) -> None: ...

    async def aclose(self) -> None:
        """Nothing is heard any more."""


def stream_of(held: Held, listener: Listener) -> Stream:
    """From now on *listener* hears what the server sends to *held*."""
    kind = type(held.connection)
    if all(getattr(kind, name) is getattr(Connection, name) for name in _REPLACEABLE):
        transport = getattr(getattr(held.connection, "_writer", None), "transport", None)
        if hasattr(transport, "set_protocol"):
            return _Direct(transport, listener)
    return _ByRedisPy(held, listener)


class _Direct(asyncio.Protocol):
    """Reads and writes where the event loop does."""

    is_full = False

    def __init__(self, transport: Any, listener: Listener) -> None:
        self._transport = transport
        self._listener = listener
        self._replies = hiredis.Reader(replyError=BaseParser.parse_error, notEnoughData=_NO_MORE)
        # Whoever disconnects it by redis-py waits for that one to hear of the end.
        self._before = transport.get_protocol()
        transport.set_protocol(self)

    @property
    def is_closed(self) -> bool:
        return bool(self._transport.is_closing())

    def write(self, data: bytes) -> None:
        self._transport.write(data)

    async def aclose(self) -> None:
        """The transport is closed by its `Held`."""

    # What the transport calls.

    def data_received(self, data: bytes) -> None:
        self._listener.wake()
        try:
            self._replies.feed(data)
            while (reply := self._replies.gets()) is not _NO_MORE:
                self._listener.hear(as_reply(reply) if isinstance(reply, RedisError) else reply)
        except Exception as error:
            self._listener.drop(error)

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self._listener.flush()

    def connection_lost(self, error: Exception | None) -> None:
        self._before.connection_lost(error)
        self._listener.drop(error or "the server closed it")


class _ByRedisPy:
    """Two tasks, which read and send as redis-py does. Bound: what waits has callers who wait."""

    is_full = False

    def __init__(self, held: Held, listener: Listener) -> None:
        self._held = held
        self._listener = listener
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._repeat(work), name=f"aiodlock {name}")
            for name, work in (("reader", self._read), ("writer", self._send))
        ]

    @property
    def is_closed(self) -> bool:
        return not self._held.connection.is_connected

    def write(self, data: bytes) -> None:
        self._unsent.put_nowait(data)

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    async def _read(self) -> None:
        reply = await self._held.read()
        self._listener.wake()
        self._listener.hear(reply)

    async def _send(self) -> None:
        await self._held.send(await self._unsent.get())

    async def _repeat(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            while True:
                await work()
        except Exception as error:
            self._listener.drop(error)
        except asyncio.CancelledError:
            self._listener.drop("its task was cancelled")
            raise
