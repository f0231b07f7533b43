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

from .protocol import Held

_REPLACEABLE: Final = ("send_packed_command", "read_response")


def transport_of(connection: Connection) -> asyncio.Transport | None:
    """Its transport, if we may take that over."""
    kind = type(connection)
    is_plain = all(getattr(kind, name) is getattr(Connection, name) for name in _REPLACEABLE)
    transport = getattr(getattr(connection, "_writer", None), "transport", None)
    return transport if is_plain and hasattr(transport, "set_protocol") else None


class Streams:
    """In place of a transport: two tasks. Bound: what is unsent has callers who wait."""

    def __init__(
        self,
        held: Held,
        on_replies: Callable[[Iterable[Any]], None],
        on_end: Callable[[Exception | str], None],
    ) -> None:
        self._held = held
        self._on_replies = on_replies
        self._on_end = on_end
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        self.tasks = [
            asyncio.create_task(self._repeat(self._read), name="aiodlock reader"),
            asyncio.create_task(self._repeat(self._send), name="aiodlock writer"),
        ]

    def is_closing(self) -> bool:
        return not self._held.connection.is_connected

    def write(self, data: bytes) -> None:
        self._unsent.put_nowait(data)

    async def _read(self) -> None:
        self._on_replies([await self._held.read()])

    async def _send(self) -> None:
        await self._held.send(await self._unsent.get())

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            while True:
                await work()
        except Exception as error:
            self._on_end(error)
        except asyncio.CancelledError:
            self._on_end("its task was cancelled")
            raise
