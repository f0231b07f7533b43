"""As much of HTTP/1.1 as etcd needs: one request at a time, and never one again by itself."""

from __future__ import annotations

import asyncio
import re
from typing import Final

from ..._core import clock
from ..resolver import Address

BROKEN: Final = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)
"""What is raised where the connection ends, or its other end speaks something else."""

_LENGTH: Final = re.compile(rb"\ncontent-length: *(\d+)")
_BYTES_MAX: Final = 32 << 20
# A router may forget an idle connection, and tell nobody.
_IDLE_S: Final = 60.0


class Connection:
    """To one member."""

    def __init__(
        self, member: Address, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.member = member
        self._reader = reader
        self._writer = writer
        self._used_at = clock.now()
        self._body = bytearray()  # Has come, and was not taken yet.
        self._has_more = False

    @property
    def is_usable(self) -> bool:
        """Whether it is open, as far as we know."""
        is_closed = self._reader.at_eof() or self._writer.is_closing()
        return not is_closed and clock.now() - self._used_at < _IDLE_S

    async def request(self, path: str, headers: str, body: str) -> None:
        """POST *body*, or GET without one; returns when the answer begins."""
        self._used_at = clock.now()
        self._writer.write(
            f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nHost: {self.member.endpoint}\r\n"
            f"{headers}Content-Length: {len(body)}\r\n\r\n{body}".encode("ascii")
        )
        head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
        self._has_more = b"\ntransfer-encoding: chunked" in head
        if not self._has_more:
            if not (length := _LENGTH.search(head)):
                raise ValueError(f"not an answer of etcd: {head[:40]!r}")
            await self._take(int(length[1]))

    async def read(self) -> bytearray:
        """The whole answer."""
        while self._has_more:
            await self._take_chunk()
        body, self._body = self._body, bytearray()
        return body

    async def read_line(self) -> bytearray:
        """The next line of an answer that goes on; empty at its end."""
        while self._has_more and b"\n" not in self._body:
            await self._take_chunk()
        line, _, self._body = self._body.partition(b"\n")
        return line

    def close(self) -> None:
        """At once: a silent server would not answer the good-bye of TLS."""
        if not self._writer.is_closing():
            self._writer.transport.abort()

    async def _take_chunk(self) -> None:
        size = int(await self._reader.readuntil(b"\r\n"), 16)
        await self._take(size)
        self._has_more = size > 0
        while await self._reader.readuntil(b"\r\n") != b"\r\n":
            pass  # Headers may follow the last chunk.

    async def _take(self, size: int) -> None:
        if len(self._body) + size > _BYTES_MAX:
            raise ValueError(f"an answer of more than {_BYTES_MAX} bytes")
        self._body += await self._reader.readexactly(size)
