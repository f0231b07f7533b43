"""Timeouts, extensions and lost leases in FastAPI requests, on the virtual clock."""

import asyncio
import time

import pytest
from fastapi import Request, Response
from redis.asyncio import Redis
from starlette.middleware.base import RequestResponseEndpoint
from starlette.types import Message

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.conftest import MakeClient
from tests.fastapi.fastapi_apps import (
    INVOICE_42_KEY,
    GatedHandler,
    asgi_client,
    create_app,
    make_invoice_app,
    make_streaming_app,
)
from tests.support.polling import wait_until
from tests.support.proxy import ChaosProxy


async def test_request_gets_423_after_wait_timeout(
    make_client: MakeClient, locks: LockClient
) -> None:
    app = create_app(make_client())

    @app.get("/", dependencies=[Locked("a", wait_timeout=0.5)])
    async def handler() -> None: ...

    async with asgi_client(app) as client, locks.lock("a"):
        started = time.monotonic()
        assert (await client.get("/")).status_code == 423
        assert time.monotonic() - started == pytest.approx(0.5, abs=0.005)


async def test_request_without_a_server_gets_503(
    make_client: MakeClient, proxy: ChaosProxy, caplog: pytest.LogCaptureFixture
) -> None:
    async with asgi_client(make_invoice_app(make_client(proxy.url, request_timeout=0.2))) as served:

        async def is_ok() -> bool:
            return (await served.get("/nowait/42")).status_code == 200

        assert await is_ok()
        proxy.black_hole()
        response = await served.get("/nowait/42")
        proxy.heal(deliver=False)
        await wait_until(is_ok)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
    assert response.json() == {"detail": "The lock server is unavailable. Try again later."}
    assert "'/nowait/42' failed with status 503" in caplog.text


async def test_watchdog_extends_the_lease_of_a_request_and_cancels_it_on_loss(
    make_client: MakeClient, redis: Redis
) -> None:
    work = GatedHandler()
    async with asgi_client(make_invoice_app(make_client(ttl=3), work)) as client:
        request = asyncio.create_task(client.get("/invoices/42"))
        await asyncio.sleep(10)
        assert await redis.delete(INVOICE_42_KEY)
        async with asyncio.timeout(1.105):  # A third of the TTL, plus jitter and a round trip.
            assert (await request).status_code == 409
    assert work.cancelled == ["invoice:42"]


async def test_loss_that_the_confirmation_finds_does_not_cancel_the_task_after_the_request(
    locks: LockClient, redis: Redis
) -> None:
    app = create_app(locks)

    @app.get("/invoices/42", dependencies=[Locked("invoice:42")])
    async def handler() -> None:
        assert await redis.delete(INVOICE_42_KEY)

    async def serve() -> int:
        async with asgi_client(app) as client:
            response = await client.get("/invoices/42")
        await asyncio.sleep(60)  # A block that is left open would cancel the task after 5 s.
        return response.status_code

    task = asyncio.create_task(serve())
    await asyncio.wait([task])
    assert not task.cancelled()
    assert task.result() == 409


async def test_closing_the_client_releases_the_lock_of_a_running_request(
    make_client: MakeClient, redis: Redis, caplog: pytest.LogCaptureFixture
) -> None:
    locks, work = make_client(), GatedHandler()
    app = create_app(locks)

    @app.get("/invoices/42", dependencies=[Locked("invoice:42")])
    async def handler() -> None:
        await work("handler")

    @app.middleware("http")
    async def linger(request: Request, call_next: RequestResponseEndpoint) -> Response:
        response = await call_next(request)
        await asyncio.sleep(1)
        return response

    async with asgi_client(app) as client:
        request = asyncio.create_task(client.get("/invoices/42"))
        await wait_until(lambda: work.started)
        await locks.aclose()
        assert (await request).status_code == 409
    assert not await redis.exists(INVOICE_42_KEY)
    assert caplog.messages == []


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_disconnect_during_a_stream_releases_the_lock_immediately(
    locks: LockClient, redis: Redis, is_wrapped: bool
) -> None:
    app, leases = make_streaming_app(locks, is_wrapped=is_wrapped)
    incoming, outgoing = asyncio.Queue[Message](), asyncio.Queue[Message]()
    scope = {"type": "http", "method": "GET", "path": "/42", "query_string": b"", "headers": []}
    request = asyncio.create_task(app(scope, incoming.get, outgoing.put))
    await wait_until(lambda: outgoing.qsize() > 2)
    assert await redis.exists(INVOICE_42_KEY)
    incoming.put_nowait({"type": "http.disconnect"})
    async with asyncio.timeout(0.005):
        await request
    assert not await redis.exists(INVOICE_42_KEY)
    assert leases[0].state == "released"
