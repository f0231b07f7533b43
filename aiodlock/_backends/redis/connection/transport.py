"""Low-level I/O on a connection that redis-py has opened and authenticated.

redis-py's streams need a reader task and a coroutine per write, which costs as much CPU time as the
rest of a lock operation. The multiplexer therefore takes over the asyncio transport. It falls back
to the streams if there is no transport (fakeredis), or if the connection's I/O methods are
overridden, for example for tracing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from redis.asyncio import Connection

from .protocol import BorrowedConnection

_IO_METHODS: Final = ("send_packed_command", "read_response")


def get_raw_transport(connection: Connection) -> asyncio.Transport | None:
    """Return the asyncio transport of `connection`, or None if it cannot be taken over."""
    connection_class = type(connection)
    is_unpatched = all(
        getattr(connection_class, name) is getattr(Connection, name) for name in _IO_METHODS
    )
    transport = getattr(getattr(connection, "_writer", None), "transport", None)
    return transport if is_unpatched and hasattr(transport, "set_protocol") else None


class StreamTransport:
    """A fallback transport that runs a reader task and a writer task on redis-py's streams.

    The write queue holds only the multiplexer's pending requests, which bounds its size.
    """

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
            self._on_closed("the connection's task was cancelled")
            raise
