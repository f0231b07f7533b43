"""On real ASGI servers, a client that stops reading or disconnects cannot keep a lock."""

from __future__ import annotations

import asyncio
import socket
from functools import partial

import pytest
from h2.connection import H2Connection
from redis.asyncio import Redis

from aiodlock import LockClient
from aiodlock.testing import LockServer
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.processes.base import PythonProcess

pytestmark = pytest.mark.deep

APP = "tests.integrations.stall_worker:app"
COMMANDS = {
    "uvicorn": ("-m", "uvicorn", APP, "--port", "0"),
    "hypercorn": ("-m", "hypercorn", APP, "--bind", "127.0.0.1:0", "--workers", "0"),
}


def build_http2_request(path: str) -> bytes:
    connection = H2Connection()
    connection.initiate_connection()
    headers = {":method": "GET", ":scheme": "http", ":authority": "app", ":path": path}
    connection.send_headers(1, list(headers.items()), end_stream=True)
    return connection.data_to_send()


@pytest.mark.parametrize(
    ("name", "client"),
    [("uvicorn", "stops reading"), ("hypercorn", "stops reading"), ("hypercorn", "closes HTTP/2")],
)
async def test_lock_is_freed_when_its_client_no_longer_reads(
    server: LockServer, locks: LockClient, redis: Redis, name: str, client: str
) -> None:
    async with PythonProcess(*COMMANDS[name], env={"LOCK_SERVER": server.url}) as process:
        port = int((await process.expect_line("unning on")).rpartition(":")[2].split()[0])
        with await asyncio.to_thread(socket.create_connection, ("127.0.0.1", port)) as connection:
            if client == "stops reading":
                connection.sendall(b"GET /stream HTTP/1.1\r\nHost: app\r\n\r\n")
            else:
                connection.sendall(build_http2_request("/outlast-the-client"))
            await wait_until(partial(redis.exists, "aiodlock:{a}"))
            if client == "closes HTTP/2":
                connection.close()
            async with locks.lock("a", wait_timeout=HANG_TIMEOUT_S):
                # On an overloaded machine, the lease can expire first. That is logged too.
                await process.expect_line(" 'a': ")
