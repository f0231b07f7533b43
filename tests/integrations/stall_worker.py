"""The app for the tests with clients that stop reading. LOCK_SERVER is the lock server's URL."""

import asyncio
import os
from collections.abc import AsyncIterator

from fastapi import Request
from fastapi.responses import StreamingResponse

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.integrations.fastapi_apps import create_app

app = create_app(LockClient.from_url(os.environ["LOCK_SERVER"], ttl=3))


async def _generate_chunks() -> AsyncIterator[bytes]:
    while True:
        yield bytes(65536)
        await asyncio.sleep(0)


@app.get("/stream", dependencies=[Locked("a")])
async def stream() -> StreamingResponse:
    return StreamingResponse(_generate_chunks())


@app.get("/outlast-the-client", dependencies=[Locked("a")])
async def outlast_the_client(request: Request) -> str:
    while (await request.receive())["type"] != "http.disconnect":
        pass
    return "too late"
