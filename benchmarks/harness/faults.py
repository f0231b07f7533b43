"""Faults to inject into one server of a quorum during a benchmark."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, Self, cast

from redis.asyncio import Redis

from aiodlock.testing import LockServer

SLOW_DELAY_S: Final = 0.02
PASSWORD: Final = "unknown-to-clients"


class ServerFault:
    """Base class that injects no fault. A fault is active inside `async with fault`.

    Attributes:
        port: The port that clients should connect to.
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
        """Start the fault."""

    async def recover(self) -> None:
        """End the fault, if that is necessary before the server is shut down."""

    async def _execute(self, *command: str) -> None:
        async with Redis(port=self.server.port, driver_info=None) as redis:
            await redis.execute_command(*command)  # type: ignore[no-untyped-call]


class PausedFault(ServerFault):
    """Pauses the server, which keeps its connections open but stops responding."""

    async def inject(self) -> None:
        self.server.pause()

    async def recover(self) -> None:
        self.server.resume()


class KilledFault(ServerFault):
    """Kills the server, which closes its connections."""

    async def inject(self) -> None:
        self.server.kill()


class ReadOnlyFault(ServerFault):
    """Makes the server a read-only replica of a primary that does not exist."""

    async def inject(self) -> None:
        await self._execute("REPLICAOF", "127.0.0.1", "1")


class OutOfMemoryFault(ServerFault):
    """Lowers the server's memory limit so that it rejects writes."""

    async def inject(self) -> None:
        await self._execute("CONFIG", "SET", "maxmemory", "1")


class AuthRequiredFault(ServerFault):
    """Makes the server require a password that the clients do not have."""

    async def inject(self) -> None:
        await self._execute("CONFIG", "SET", "requirepass", PASSWORD)
        # Existing connections would otherwise stay authenticated.
        async with Redis(port=self.server.port, password=PASSWORD, driver_info=None) as redis:
            await redis.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")  # type: ignore[no-untyped-call]


class LatencyFault(ServerFault):
    """Delays each request independently, using a proxy."""

    def __init__(self, server: LockServer) -> None:
        super().__init__(server)
        self.delay_s = 0.0

    async def inject(self) -> None:
        self.delay_s = SLOW_DELAY_S

    async def start_proxy(self) -> asyncio.Server:
        """Start the proxy and point `port` at it. There is no delay until `inject` is called."""
        loop = asyncio.get_running_loop()
        proxy_server = await loop.create_server(lambda: _RequestForwarder(self), "127.0.0.1", 0)
        self.port = int(proxy_server.sockets[0].getsockname()[1])
        return proxy_server


class _RequestForwarder(asyncio.Protocol):
    """Forwards one client connection to the server, applying the fault's delay."""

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
    """Forwards the server's replies to the client without delay."""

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
    """Yield the fault called `name` for `server`, without injecting it yet."""
    fault = FAULTS[name](server)
    if not isinstance(fault, LatencyFault):
        yield fault
        return
    proxy_server = await fault.start_proxy()
    try:
        yield fault
    finally:
        proxy_server.close()
