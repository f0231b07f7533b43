"""A client that stops reading cannot keep a lock. These tests use the virtual clock."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import pytest
from fastapi import Depends, FastAPI, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import Response, StreamingResponse
from redis.asyncio import Redis
from starlette.background import BackgroundTask
from starlette.types import Message, Receive, Scope, Send

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import PassThroughMiddleware, create_app
from tests.support.redis.keys import leftover_keys

TTL_S = 3
WARNING = (
    "Aborted a response that holds 'a': its client has gone or stopped reading, and a send "
    "blocked for a whole TTL"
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


# A send that blocks at the end of a response


def start(status: int = 200, length: int | None = None) -> Message:
    headers = [] if length is None else [(b"content-length", b"%d" % length)]
    return {"type": "http.response.start", "status": status, "headers": headers}


def part(body: bytes, *, more: bool = True) -> Message:
    return {"type": "http.response.body", "body": body, "more_body": more}


END = part(b"", more=False)
PATH = {"type": "http.response.pathsend", "path": "/file"}
TRAILERS = {"type": "http.response.trailers", "headers": []}
SLOW_S = 5 * TTL_S


class ScriptedResponse(Response):
    """Sends the given messages, and sleeps for the given numbers of seconds."""

    def __init__(self, *steps: Message | float) -> None:
        super().__init__()
        self.steps = steps

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        for step in self.steps:
            await (asyncio.sleep(step) if isinstance(step, float | int) else send(step))
        assert self.background is not None
        await self.background()


class Exchange:
    """A request whose background task and commit each take `SLOW_S`."""

    def __init__(self, app: FastAPI, response: Response) -> None:
        self.app = app
        self.events: list[str] = []
        self.messages: list[Message] = []
        response.background = BackgroundTask(self._work, "background")
        dependencies = [Locked("a", ttl=TTL_S), Depends(self._session)]

        @app.api_route("/", methods=["GET", "HEAD"], dependencies=dependencies)
        async def respond() -> Response:
            return response

    async def _work(self, event: str) -> None:
        await asyncio.sleep(SLOW_S)
        self.events.append(event)

    async def _session(self) -> AsyncIterator[None]:
        try:
            yield
        except BaseException:
            self.events.append("rollback")
            raise
        await self._work("commit")

    async def run(self, blocks: Callable[[Message], bool], method: str = "GET") -> None:
        async def send(message: Message) -> None:
            self.messages.append(message)
            await asyncio.sleep(1000 if blocks(message) else 0)

        scope = {"type": "http", "method": method, "path": "/", "query_string": b"", "headers": []}
        await self.app(scope, asyncio.Queue[Message]().get, send)


COMPLETE: dict[str, tuple[list[Message | float], int]] = {
    "one part": ([start(length=1), part(b"x", more=False)], 1),
    "last data": ([start(length=2), part(b"x"), part(b"y"), END], 2),
    "last data, slow generator": ([start(length=1), part(b"x"), SLOW_S, END], 1),
    "after the last data": ([start(length=1), part(b"x"), END], 2),
    "end of a stream": ([start(), part(b"x"), END], 2),
    "before trailers": ([start(), part(b"x", more=False), TRAILERS], 1),
    "trailers": ([start(), part(b"x", more=False), TRAILERS], 2),
    "file path": ([start(length=1), PATH], 1),
    "length 0": ([start(length=0), END], 0),
    "204": ([start(204), END], 0),
    "304": ([start(304, length=1), END], 0),
    "HEAD": ([start(length=1), part(b"x", more=False)], 0),
}
"""The steps of a response, and the index of the one that blocks."""


@pytest.mark.parametrize("case", COMPLETE)
async def test_request_commits_if_the_blocked_send_may_complete_its_response(
    app: FastAPI, redis: Redis, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    steps, index = COMPLETE[case]
    exchange = Exchange(app, ScriptedResponse(*steps))
    started = time.monotonic()
    await exchange.run(lambda x: x is steps[index], "HEAD" if case == "HEAD" else "GET")
    assert exchange.events == ["background", "commit"]
    assert exchange.messages[-1] is steps[index]
    assert elapsed_since(started) == TTL_S + (2 + steps.count(SLOW_S)) * SLOW_S
    assert await leftover_keys(redis) == []
    assert caplog.messages == [WARNING]


@pytest.mark.parametrize("setup", ["plain", "middleware", "mounted"])
async def test_complete_response_commits_through_middleware(
    app: FastAPI, locks: LockClient, setup: str
) -> None:
    exchange = Exchange(app, Response(b"x"))
    if setup != "plain":
        app.add_middleware(PassThroughMiddleware)
    if setup == "mounted":
        exchange.app = create_app(locks)
        exchange.app.mount("/", app)
    await exchange.run(lambda message: bool(message.get("body")))
    assert exchange.events == ["background", "commit"]


INCOMPLETE: dict[str, list[Message | float]] = {
    "one byte short": [start(length=2), part(b"x"), part(b"y"), END],
    "one byte short of the end": [start(length=2), part(b"x"), part(b"y", more=False)],
    "generator ends": [start(), part(b"x"), END],
    "generator blocks": [start(), part(b"x"), 1000, END],
}


@pytest.mark.parametrize("case", INCOMPLETE)
@pytest.mark.parametrize("setup", ["plain", "middleware"])
async def test_stream_that_is_cut_short_rolls_back_and_is_not_ended(
    app: FastAPI, redis: Redis, case: str, setup: str
) -> None:
    exchange = Exchange(app, ScriptedResponse(*INCOMPLETE[case]))
    if setup == "middleware":
        app.add_middleware(PassThroughMiddleware)
    started = time.monotonic()
    with pytest.raises(TimeoutError, match=WARNING):
        await exchange.run(lambda message: message == part(b"x"))
    assert exchange.events == ["rollback"]
    assert exchange.messages[-1] == part(b"x")
    assert elapsed_since(started) == TTL_S
    assert await leftover_keys(redis) == []


@pytest.mark.parametrize("case", ["one byte short", "one byte short of the end", "generator ends"])
async def test_stream_rolls_back_if_the_server_blocks_before_it_accepts_the_end(
    app: FastAPI, case: str
) -> None:
    """Like Uvicorn, this server waits for the client to read a part only in the next send."""
    exchange = Exchange(app, ScriptedResponse(*INCOMPLETE[case]))
    with pytest.raises(TimeoutError, match=WARNING):
        await exchange.run(lambda _: part(b"x") in exchange.messages[:-1])
    assert exchange.events == ["rollback"]
    assert exchange.messages[1:] == [part(b"x"), part(b"")]


async def test_response_in_one_part_reaches_the_server_unchanged(app: FastAPI) -> None:
    head, body = start(length=1), part(b"x", more=False)
    exchange = Exchange(app, ScriptedResponse({**head, "headers": iter(head["headers"])}, body))
    await exchange.run(lambda _: False)
    assert exchange.messages == [head, body]
