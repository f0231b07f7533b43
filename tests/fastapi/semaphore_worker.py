"""An app whose requests share semaphore objects. LOCK_SERVER is the lock server's URL.

Each response sends its permit's fencing token, and then stays open until the client disconnects.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse

from aiodlock import LockClient, sync

URL = os.environ["LOCK_SERVER"]

app = FastAPI()
async_slots = LockClient.from_url(URL).semaphore("a", permits=3)
blocking_slots = sync.LockClient.from_url(URL).semaphore("a", permits=3)


async def _read_rows() -> AsyncIterator[int]:
    async with async_slots as lease:
        yield lease.fencing_token


async def _send_and_wait(row: int) -> AsyncIterator[str]:
    yield f"{row}\n"
    await asyncio.Event().wait()


@app.get("/generator")
async def hold_in_generator() -> StreamingResponse:
    async def encode_rows() -> AsyncIterator[str]:
        async for row in _read_rows():
            async for line in _send_and_wait(row):
                yield line

    return StreamingResponse(encode_rows())


def _hold_permit() -> Iterator[int]:
    with blocking_slots as lease:
        yield lease.fencing_token


@app.get("/def-dependency")
async def hold_in_dependency(token: Annotated[int, Depends(_hold_permit)]) -> StreamingResponse:
    return StreamingResponse(_send_and_wait(token))


async def _hold_async_permit() -> AsyncIterator[int]:
    async with async_slots as lease:
        yield lease.fencing_token


@app.get("/async-dependency", response_class=StreamingResponse)
async def stream_from_route(
    token: Annotated[int, Depends(_hold_async_permit)],
) -> AsyncIterator[str]:
    """A client that stops reading leaves this generator suspended, and nothing closes it."""
    yield f"{token}\n"
    while True:
        yield "row\n" * 100_000
