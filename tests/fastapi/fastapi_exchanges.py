"""Plays the ASGI server for one request."""

import asyncio
from typing import Any

from fastapi import FastAPI
from starlette.types import Message


class Exchange:
    """One request, and the messages that the server gets."""

    def __init__(self, **scope: Any) -> None:
        self._scope = {"type": "http", "method": "GET", "path": "/", "headers": [], **scope}
        self.messages: list[Message] = []
        self.has_left = asyncio.Event()

    async def run(self, app: FastAPI) -> None:
        await app({**self._scope, "query_string": b""}, self._receive, self._send)

    async def leave(self) -> None:
        """Disconnect, and let that pass through the middleware and cancel the stream."""
        self.has_left.set()
        for _ in range(100):
            await asyncio.sleep(0)

    @property
    def body(self) -> bytes:
        return b"".join(message.get("body", b"") for message in self.messages)

    @property
    def looks_complete(self) -> bool:
        start, *parts = self.messages
        if length := dict(start["headers"]).get(b"content-length"):
            return len(self.body) == int(length)
        return any(not part.get("more_body") for part in parts)

    async def _receive(self) -> Message:
        await self.has_left.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        self.messages.append(message)


class SlowExchange(Exchange):
    """A request whose client reads slowly, and leaves after the first chunk."""

    async def _send(self, message: Message) -> None:
        if message.get("body"):
            self.has_left.set()
        await asyncio.sleep(0.1)


class FailingExchange(Exchange):
    """A request to a server that reports a disconnect by failing a send, as ASGI 2.4 does."""

    def __init__(self) -> None:
        super().__init__(asgi={"spec_version": "2.4"})

    async def _send(self, message: Message) -> None:
        if message.get("body"):
            raise OSError
