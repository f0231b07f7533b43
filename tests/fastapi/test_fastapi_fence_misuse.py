"""A fence that is used wrongly must not look like contention."""

import contextlib
import logging
import sqlite3
from typing import Annotated

import pytest
from fastapi import FastAPI, WebSocket
from fastapi.testclient import TestClient
from starlette.websockets import WebSocketDisconnect

from aiodlock import Lease, LockClient, StaleFenceError
from aiodlock.fastapi import Locked, install, lock_responses
from aiodlock.fencing import Grant, SqlFence
from tests.fastapi.fastapi_apps import serve_app

pytestmark = pytest.mark.realtime

MISUSE = "The request did not claim its fence, or claimed it twice."
CONTENTION = "A newer request has taken over the lock."


@pytest.mark.parametrize(
    ("stored_offset", "method", "detail", "level"),
    [
        pytest.param(0, "claim", MISUSE, "WARNING", id="second claim"),
        pytest.param(None, "check", MISUSE, "WARNING", id="never claimed"),
        pytest.param(-1, "check", MISUSE, "WARNING", id="claimed by an older holder"),
        pytest.param(1, "claim", CONTENTION, "INFO", id="claimed by a newer holder"),
    ],
)
async def test_only_a_newer_token_is_reported_as_contention(
    make_client, caplog, stored_offset, method, detail, level
):
    caplog.set_level(logging.INFO, "aiodlock")
    app = FastAPI()
    install(app, make_client())
    fence = SqlFence()

    @app.get("/", responses=lock_responses())
    async def book(lease: Annotated[Lease, Locked("seat")]):
        with contextlib.closing(sqlite3.connect(":memory:")) as db:
            await fence.create_tables(db)
            if stored_offset is not None:
                await fence.claim(db, Grant("seat", lease.fencing_token + stored_offset))
            await getattr(fence, method)(db, lease)

    async with serve_app(app) as site:
        response = await site.get("/")
    assert (response.status_code, response.json()) == (409, {"detail": detail})
    assert detail in app.openapi()["paths"]["/"]["get"]["responses"]["409"]["description"]
    (record,) = [each for each in caplog.records if "status 409" in each.getMessage()]
    assert (record.levelname, record.lock_name) == (level, "seat")
    assert ("Call claim() once per lease" in record.getMessage()) == (detail == MISUSE)


def test_websocket_is_closed_with_the_true_reason():
    app = FastAPI()
    install(app, LockClient.from_url("memory://"))

    @app.websocket("/")
    async def book(websocket: WebSocket):
        await websocket.accept()
        raise StaleFenceError(name="seat", fencing_token=7, stored_token=7)

    with (
        TestClient(app) as client,
        client.websocket_connect("/") as websocket,
        pytest.raises(WebSocketDisconnect) as caught,
    ):
        websocket.receive_text()
    assert caught.value.reason == MISUSE
