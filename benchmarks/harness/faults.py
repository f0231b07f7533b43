"""What befalls one server of a quorum while its clients are at work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Self, cast

from redis.asyncio import Redis

from aiodlock.testing import LockServer

SLOW_DELAY_S: Final = 0.02
PASSWORD: Final = "nobody has been told"


class ServerFault:
    """None at all; `async with trouble` is how long it lasts.

    Attributes:
        port: Where clients find the server.
    """

    def __init__(self, server: LockServer) -> None:
        self.server = server
        self.port = server.port

    async def __aenter__(self) -> Self:
        await self.inject()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.recover()

    async def inject(self) -> None:
        """It befalls the server."""

    async def recover(self) -> None:
        """It is over, unless the server is not needed any more."""

    async def _execute(self, *command: str) -> None:
        async with Redis(port=self.server.port, driver_info=None) as redis:
            await redis.execute_command(*command)  # type: ignore[no-untyped-call]


class PausedFault(ServerFault):
    """It keeps its connections, and answers nobody."""

    async def inject(self) -> None:
        self.server.pause()

    async def recover(self) -> None:
        self.server.resume()


class KilledFault(ServerFault):
    """It is gone, and so are its connections."""

    async def inject(self) -> None:
        self.server.kill()


class ReadOnlyFault(ServerFault):
    """It is the replica of a server that is not there."""

    async def inject(self) -> None:
        await self._execute("REPLICAOF", "127.0.0.1", "1")


class OutOfMemoryFault(ServerFault):
    """It has no room for another key."""

    async def inject(self) -> None:
        await self._execute("CONFIG", "SET", "maxmemory", "1")


class AuthRequiredFault(ServerFault):
    """It wants a password that no client has."""

    async def inject(self) -> None:
        await self._execute("CONFIG", "SET", "requirepass", PASSWORD)
        # Who is connected stays welcome otherwise.
        async with Redis(port=self.server.port, password=PASSWORD, driver_info=None) as redis:
            await redis.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")  # type: ignore[no-untyped-call]


class LatencyFault(ServerFault):
    """Requests reach it late; on their way they do not wait for each other."""

    def __init__(self, server: LockServer) -> None:
        super().__init__(server)
        self.delay_s = 0.0

    async def inject(self) -> None:
        self.delay_s = SLOW_DELAY_S

    async def start_proxy(self) -> asyncio.Server:
        """From now on clients come this way, late or not."""
        loop = asyncio.get_running_loop()
        proxy_server = await loop.create_server(lambda: _RequestForwarder(self), "127.0.0.1", 0)
        self.port = int(proxy_server.sockets[0].getsockname()[1])
        return proxy_server


class _RequestForwarder(asyncio.Protocol):
    """One client's connection, and behind it one to the server."""

    def __init__(self, fault: LatencyFault) -> None:
        self._fault = fault
        self._loop = asyncio.get_running_loop()
        self._buffered: list[bytes] = []
        self._upstream: asyncio.WriteTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client = cast(asyncio.WriteTransport, transport)
        self._connect_task = self._loop.create_task(self._connect())

    def data_received(self, data: bytes) -> None:
        if self._fault.delay_s:
            self._loop.call_later(self._fault.delay_s, self._send, data)
        else:
            self._send(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connect_task.cancel()
        if self._upstream is not None:
            self._upstream.close()

    def _send(self, data: bytes) -> None:
        if self._upstream is None:
            self._buffered.append(data)
        elif not self._upstream.is_closing():
            self._upstream.write(data)

    async def _connect(self) -> None:
        port = self._fault.server.port
        upstream, _ = await self._loop.create_connection(
            lambda: _ReplyForwarder(self._client), "127.0.0.1", port
        )
        upstream.write(b"".join(self._buffered))
        self._upstream = upstream


class _ReplyForwarder(asyncio.Protocol):
    """What the server says, which is not delayed."""

    def __init__(self, client: asyncio.WriteTransport) -> None:
        self._client = client

    def data_received(self, data: bytes) -> None:
        if not self._client.is_closing():
            self._client.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._client.close()


FAULTS: Final[dict[str, type[ServerFault]]] = {
    "": ServerFault,
    "stopped": PausedFault,
    "refusing": KilledFault,
    "read-only": ReadOnlyFault,
    "full": OutOfMemoryFault,
    "password": AuthRequiredFault,
    "slow": LatencyFault,
}


@asynccontextmanager
async def prepare_fault(server: LockServer, name: str) -> AsyncIterator[ServerFault]:
    """A trouble that *server* may get into."""
    fault = FAULTS[name](server)
    if not isinstance(fault, LatencyFault):
        yield fault
        return
    proxy_server = await fault.start_proxy()
    try:
        yield fault
    finally:
        proxy_server.close()
