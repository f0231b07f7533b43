"""Use a fencing token to reject a paused worker's late write to PostgreSQL.

This program needs your own database. It creates the table `aiodlock_example` and drops it on exit.
It also creates the fence tables, which it leaves in place.

Usage:

    pip install "path/to/aiodlock[embedded]" asyncpg
    DATABASE_URL=postgresql://localhost/test python postgres_fencing.py
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Awaitable

import asyncpg

from aiodlock import Lock, LockClient
from aiodlock.fencing import SqlFence, StaleFenceError
from aiodlock.testing import lock_server

fence = SqlFence()


async def deposit(
    pool: asyncpg.Pool, lock: Lock, amount: int, pause: Awaitable[object] | None = None
) -> None:
    async with lock as lease:
        if pause is not None:
            await pause
        async with pool.acquire() as connection, connection.transaction():
            await fence.claim(connection, lease)  # Claim before the first read.
            total = await connection.fetchval("SELECT total FROM aiodlock_example")
            await connection.execute("UPDATE aiodlock_example SET total = $1", total + amount)


# Demo code: pause worker A until its lease has expired and worker B has finished.


async def worker_a(pool: asyncpg.Pool, locks: LockClient) -> None:
    async def pause() -> None:
        await asyncio.create_task(worker_b(pool, locks))

    # Simulate a paused process: the lease is not extended and the task is not cancelled.
    lock = locks.lock("account:1", ttl=1, auto_extend=False, on_lost="raise")
    try:
        await deposit(pool, lock, 10, pause=pause())
    except StaleFenceError as error:
        print(
            f"A was rejected: its token is {error.fencing_token}, "
            f"the database has {error.stored_token}"
        )


async def worker_b(pool: asyncpg.Pool, locks: LockClient) -> None:
    await deposit(pool, locks.lock("account:1"), 1)
    print("B deposited 1")


async def main(database_url: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        locks = await stack.enter_async_context(LockClient.from_url(url))
        pool = await stack.enter_async_context(asyncpg.create_pool(database_url))
        await pool.execute("CREATE TABLE aiodlock_example (total BIGINT)")
        # Register the cleanup after CREATE succeeds, so that an existing table is never dropped.
        stack.push_async_callback(pool.execute, "DROP TABLE aiodlock_example")
        await pool.execute("INSERT INTO aiodlock_example VALUES (100)")
        async with pool.acquire() as connection, connection.transaction():
            await fence.create_tables(connection)
        await worker_a(pool, locks)
        print("Total:", await pool.fetchval("SELECT total FROM aiodlock_example"))


if __name__ == "__main__":
    if "DATABASE_URL" not in os.environ:
        sys.exit("Set DATABASE_URL to the URL of a PostgreSQL database.")
    asyncio.run(main(os.environ["DATABASE_URL"]))
