"""The app for the tests with clients that stop reading. LOCK_SERVER is the lock server's URL.

If MIDDLEWARE is set, the app uses `BaseHTTPMiddleware`.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator

from fastapi import BackgroundTasks, Depends, Request
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import Response, StreamingResponse

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import PassThroughMiddleware, create_app

app = create_app(LockClient.from_url(os.environ["LOCK_SERVER"], ttl=3))
app.add_middleware(GZipMiddleware, compresslevel=0)
if os.environ.get("MIDDLEWARE"):
    app.add_middleware(PassThroughMiddleware)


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


async def _report_outcome(name: str, tasks: BackgroundTasks) -> AsyncIterator[None]:
    events = list[str]()
    tasks.add_task(events.append, "background")
    try:
        yield
        events.append("commit")
    finally:
        sys.stdout.write(f"outcome of {name}: {' '.join(events) or 'rollback'}\n")


@app.get("/download/{name}", dependencies=[Locked("{name}", ttl=5), Depends(_report_outcome)])
async def download(size: int, parts: int = 0, length: int | None = None) -> Response:
    if not parts:
        return Response(bytes(size))
    headers = {} if length is None else {"Content-Length": str(length)}
    return StreamingResponse(iter([bytes(size)] * parts), headers=headers)
