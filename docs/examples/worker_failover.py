"""Recover from a killed worker without losing or repeating a write.

This program starts two workers on the same table and sends SIGKILL to the one that starts row 3.
At the end, it shows that the database rejects the killed worker's fencing token.

Usage:

    pip install "path/to/aiodlock[embedded]"
    python worker_failover.py
"""

import asyncio
import contextlib
import os
import sqlite3
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from pathlib import Path

from aiodlock import LockClient
from aiodlock.fencing import Grant, SqlFence, StaleFenceError
from aiodlock.testing import lock_server

NAME = "import"
ROWS = 8
fence = SqlFence()


async def work(url: str, path: str) -> None:
    """Process rows one at a time until none are left."""
    database = sqlite3.connect(path)
    async with LockClient.from_url(url, ttl=3) as locks:
        while True:
            async with locks.lock(NAME) as lease:
                with database:  # Run in a transaction.
                    await fence.claim(database, lease)  # Claim before the first read.
                    number = next_row(database)
                if number is None:
                    return
                seconds = work_time(number, path)
                print(number, lease.fencing_token, flush=True)
                await asyncio.sleep(seconds)  # Do the work here. It must be safe to repeat.
                with database:
                    await fence.check(database, lease)
                    database.execute(
                        "UPDATE todo SET writes = writes + 1, token = ? WHERE number = ?",
                        (lease.fencing_token, number),
                    )


def next_row(database: sqlite3.Connection) -> int | None:
    row = database.execute("SELECT min(number) FROM todo WHERE writes = 0").fetchone()
    return None if row[0] is None else int(row[0])


# Demo code: start two workers and kill one of them.


def work_time(number: int, path: str) -> float:
    """Return the processing time in seconds. The first attempt at row 3 hangs."""
    marker = Path(f"{path}.attempted")
    if number != 3 or marker.exists():
        return 0.1
    marker.touch()
    return 60


async def watch(worker: Process) -> int | None:
    """Kill `worker` if it is the first to start row 3, and return its fencing token."""
    assert worker.stdout is not None
    while line := await worker.stdout.readline():
        number, token = map(int, line.split())
        print(f"Worker {worker.pid} started row {number} with token {token}")
        if number == 3 and not killed.is_set():
            killed.set()
            worker.kill()
            await worker.wait()
            print(f"Killed worker {worker.pid}")
            return token
    await worker.wait()
    return None


killed = asyncio.Event()


async def main(path: str) -> None:
    database = sqlite3.connect(path)
    with database:
        await fence.create_tables(database)
        database.execute("CREATE TABLE todo (number INTEGER, writes INTEGER, token BIGINT)")
        database.executemany(
            "INSERT INTO todo VALUES (?, 0, 0)", [(n,) for n in range(1, ROWS + 1)]
        )
    with contextlib.ExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        command = (sys.executable, __file__, url, path)
        workers = [await asyncio.create_subprocess_exec(*command, stdout=PIPE) for _ in range(2)]
        tokens = await asyncio.gather(*(watch(worker) for worker in workers))
    writes = [row[0] for row in database.execute("SELECT writes FROM todo ORDER BY number")]
    print("Writes per row:", writes)
    (stale_token,) = (token for token in tokens if token is not None)
    try:
        with database:
            await fence.check(database, Grant(NAME, stale_token))
    except StaleFenceError as error:
        print(f"Rejected the killed worker's token: the database has {error.stored_token}")
    database.close()


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(work(*sys.argv[1:]))
    else:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(main(f"{directory}/todo.db"))
