"""Bytes out, replies in, over a connection that redis-py has opened and logged in.

redis-py's own streams cost as much as a lease does: a task that reads, a coroutine for each send.
So we take its transport over. Where there is none (fakeredis), or where somebody has replaced how a
connection sends or reads (a tap, a tracer), redis-py's streams are used.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from redis.asyncio import Connection

from .protocol import BorrowedConnection

_IO_METHODS: Final = ("send_packed_command", "read_response")


def get_raw_transport(connection: Connection) -> asyncio.Transport | None:
    """Its transport, if we may take that over."""
    connection_class = type(connection)
    is_unpatched = all(
        getattr(connection_class, name) is getattr(Connection, name) for name in _IO_METHODS
    )
    transport = getattr(getattr(connection, "_writer", None), "transport", None)
    return transport if is_unpatched and hasattr(transport, "set_protocol") else None


class StreamTransport:
    """In place of a transport: two tasks. Bound: what is unsent has callers who wait."""

    def __init__(
        self,
        borrowed: BorrowedConnection,
        on_replies: Callable[[Iterable[Any]], None],
        on_closed: Callable[[Exception | str], None],
    ) -> None:
        self._borrowed = borrowed
        self._on_replies = on_replies
        self._on_closed = on_closed
        self._write_queue: asyncio.Queue[bytes] = asyncio.Queue()
        self.tasks = [
            asyncio.create_task(self._run_loop(self._read), name="aiodlock reader"),
            asyncio.create_task(self._run_loop(self._send), name="aiodlock writer"),
        ]

    def is_closing(self) -> bool:
        return not self._borrowed.connection.is_connected

    def write(self, data: bytes) -> None:
        self._write_queue.put_nowait(data)

    async def _read(self) -> None:
        self._on_replies([await self._borrowed.read()])

    async def _send(self) -> None:
        await self._borrowed.send(await self._write_queue.get())

    async def _run_loop(self, step: Callable[[], Awaitable[None]]) -> None:
        try:
            while True:
                await step()
        except Exception as error:
            self._on_closed(error)
        except asyncio.CancelledError:
            self._on_closed("its task was cancelled")
            raise
