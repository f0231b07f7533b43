"""The cleanup of a block whose lease ends while its real database is silent."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import asyncpg
import pytest

from aiodlock import LeaseLostError, LockClient
from aiodlock.testing import LockServer, lose_lease

pytestmark = pytest.mark.deep


@contextlib.asynccontextmanager
async def open_relay(postgres: LockServer, is_open: asyncio.Event) -> AsyncIterator[str]:
    """Yield the URL of a relay that forwards nothing unless `is_open` is set."""

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                await is_open.wait()
                writer.write(data)

    async def accept(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        replies, server = await asyncio.open_connection("127.0.0.1", postgres.port)
        await asyncio.gather(forward(requests, server), forward(replies, client))

    async with await asyncio.start_server(accept, "127.0.0.1") as relay:
        port = relay.sockets[0].getsockname()[1]
        try:
            yield postgres.url.replace(f":{postgres.port}/", f":{port}/")
        finally:
            is_open.set()
            relay.close_clients()


@contextlib.asynccontextmanager
async def transaction(pool: asyncpg.Pool) -> AsyncIterator[asyncpg.Connection]:
    async with pool.acquire() as connection, connection.transaction():
        yield connection


async def test_finally_finishes_after_the_rollback_and_the_pool_have_hung(
    locks: LockClient, postgres: LockServer
) -> None:
    is_open = asyncio.Event()
    is_open.set()
    has_finished = False
    async with open_relay(postgres, is_open) as url, asyncio.TaskGroup() as group:
        pool = await asyncpg.create_pool(url, min_size=1, max_size=1)
        with pytest.raises(LeaseLostError):
            async with locks.lock("n"):
                try:
                    async with transaction(pool) as connection:
                        is_open.clear()
                        group.create_task(lose_lease(locks, "n"))
                        await connection.execute("SELECT 1")
                finally:
                    for _ in range(10):  # Only a burst of cancellations can interrupt these steps.
                        await asyncio.sleep(0)
                    has_finished = True
        pool.terminate()
    assert has_finished
