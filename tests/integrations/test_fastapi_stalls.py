"""A client that stops reading cannot keep a lock. These tests use the virtual clock."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
from fastapi import FastAPI, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import StreamingResponse
from redis.asyncio import Redis
from starlette.types import Message

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.integrations.fastapi_apps import PassThroughMiddleware, create_app
from tests.support.redis.keys import leftover_keys

TTL_S = 3
WARNING = (
    "Aborted a request that holds 'a': its client has gone or stopped reading, and a send blocked "
    "for a whole TTL"
)


@pytest.fixture
def app(locks: LockClient) -> FastAPI:
    app = create_app(locks)
    both = [Locked("long", ttl=60), Locked("a", ttl=TTL_S)]

    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(8):
            yield b"x"

    @app.get("/stream", dependencies=both)
    @app.get("/limited", dependencies=[Locked("a", ttl=TTL_S, max_hold=10)])
    @app.get("/released", dependencies=[Locked("a", ttl=TTL_S, scope="function")])
    @app.get("/unlocked")
    async def stream() -> StreamingResponse:
        return StreamingResponse(chunks())

    @app.get("/json", dependencies=both)
    async def json() -> None: ...

    @app.get("/error", dependencies=both)
    async def error() -> None:
        raise HTTPException(401)

    @app.get("/upload", dependencies=[Locked("a", ttl=TTL_S, max_hold=10)])
    async def upload(request: Request) -> None:
        await request.body()

    @app.websocket("/ws", dependencies=both)
    @app.websocket("/ws-function", dependencies=[Locked("a", ttl=TTL_S, scope="function")])
    async def websocket(websocket: WebSocket) -> None:
        await websocket.accept()

    return app


async def call(app: FastAPI, path: str, send_s: float = math.inf) -> None:
    """Make a request for a client that sends no body, and takes `send_s` to read each message."""
    is_websocket = path.startswith("/ws")
    incoming = asyncio.Queue[Message]()
    if is_websocket:
        incoming.put_nowait({"type": "websocket.connect"})

    async def send(message: Message) -> None:
        await asyncio.sleep(min(send_s, 1000))

    scope = {"method": "GET", "path": path, "query_string": b"", "headers": []}
    await app({**scope, "type": "websocket" if is_websocket else "http"}, incoming.get, send)


def elapsed_since(started: float) -> object:
    return pytest.approx(time.monotonic() - started, abs=0.05)


@pytest.mark.parametrize("path", ["/json", "/stream", "/error", "/ws", "/ws-function"])
@pytest.mark.parametrize("setup", ["plain", "middleware", "mounted"])
async def test_blocked_send_aborts_the_request_after_the_shortest_ttl(
    app: FastAPI,
    locks: LockClient,
    redis: Redis,
    caplog: pytest.LogCaptureFixture,
    path: str,
    setup: str,
) -> None:
    if setup == "middleware":
        app.add_middleware(PassThroughMiddleware)
    elif setup == "mounted":
        app, inner = create_app(locks), app
        app.mount("/", inner)
    started = time.monotonic()
    with pytest.raises(TimeoutError, match=WARNING):
        await call(app, path)
    assert elapsed_since(started) == TTL_S
    assert await leftover_keys(redis) == []
    assert caplog.messages == [WARNING]


async def test_handler_that_ignores_the_error_is_cancelled(
    app: FastAPI, redis: Redis, caplog: pytest.LogCaptureFixture
) -> None:
    """It has one more TTL in which to clean up, and its later sends fail at once."""
    failed_at = []

    @app.websocket("/ws-stubborn", dependencies=[Locked("a", ttl=TTL_S)])
    async def stubborn(websocket: WebSocket) -> None:
        for send in (websocket.accept, websocket.close):
            with suppress(TimeoutError, WebSocketDisconnect):
                await send()
            failed_at.append(elapsed_since(started))
        await asyncio.sleep(1000)

    started = time.monotonic()
    await asyncio.wait([asyncio.create_task(call(app, "/ws-stubborn"))])
    assert failed_at == [TTL_S, TTL_S]
    assert elapsed_since(started) == 2 * TTL_S
    assert await leftover_keys(redis) == []
    assert caplog.messages == [WARNING]


async def test_broadcast_survives_a_recipient_that_has_stopped_reading(
    app: FastAPI, redis: Redis
) -> None:
    members: list[WebSocket] = []

    @app.websocket("/room", dependencies=[Locked("a", ttl=TTL_S)])
    async def join(websocket: WebSocket) -> None:
        await websocket.accept()
        members.append(websocket)
        try:
            await websocket.receive_text()
        finally:
            members.remove(websocket)

    async def send(message: Message) -> None:
        await asyncio.sleep(1000 if message["type"] == "websocket.send" else 0)

    incoming = asyncio.Queue[Message]()
    incoming.put_nowait({"type": "websocket.connect"})
    scope = {"type": "websocket", "path": "/room", "query_string": b"", "headers": []}
    request = asyncio.create_task(app(scope, incoming.get, send))
    await asyncio.sleep(1)
    started = time.monotonic()
    with pytest.raises(WebSocketDisconnect):
        await members[0].send_text("hello")
    assert elapsed_since(started) == TTL_S
    await asyncio.wait([request])
    assert elapsed_since(started) == 2 * TTL_S
    assert (members, await leftover_keys(redis)) == ([], [])


async def test_slow_but_steady_download_keeps_its_lock(
    app: FastAPI, redis: Redis, caplog: pytest.LogCaptureFixture
) -> None:
    request = asyncio.create_task(call(app, "/stream", TTL_S - 0.1))
    await asyncio.sleep(9 * TTL_S)
    assert await redis.exists("aiodlock:{a}")
    await request
    assert caplog.messages == []


@pytest.mark.parametrize("path", ["/unlocked", "/released"])
async def test_send_is_not_limited_without_a_lock(app: FastAPI, path: str) -> None:
    await call(app, path, 20 * TTL_S)


async def test_timeout_of_the_server_itself_is_not_reported_as_a_stall(
    app: FastAPI, caplog: pytest.LogCaptureFixture
) -> None:
    async def send(message: Message) -> None:
        raise TimeoutError("the server's own")

    scope = {"type": "http", "method": "GET", "path": "/json", "query_string": b"", "headers": []}
    with pytest.raises(TimeoutError, match="the server's own"):
        await app(scope, asyncio.Queue[Message]().get, send)
    assert caplog.messages == []


@pytest.mark.parametrize("path", ["/limited", "/upload"])
async def test_max_hold_ends_a_trickle_or_a_stalled_upload(
    app: FastAPI, redis: Redis, path: str
) -> None:
    request = asyncio.create_task(call(app, path, TTL_S - 0.1))
    await asyncio.sleep(9)
    assert await redis.exists("aiodlock:{a}")
    await asyncio.sleep(1.05)
    assert not await redis.exists("aiodlock:{a}")
    with suppress(RuntimeError):  # Starlette cannot send the 409 once the response has started.
        await request
