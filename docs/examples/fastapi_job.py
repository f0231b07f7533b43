"""A FastAPI service with a job: of all its instances, one at a time runs it.

Run it:

    pip install 'path/to/aiodlock[fastapi,embedded]' uvicorn
    python fastapi_job.py

It starts a lock server (AIODLOCK_URL takes yours) with two instances of the app, and ends one after
the other. To serve one instance: `uvicorn fastapi_job:app`.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TextIO

from fastapi import FastAPI

from aiodlock import Lease, LockClient
from aiodlock.testing import lock_server

locks = LockClient.from_url(os.environ.get("AIODLOCK_URL", "redis://localhost:6379"))


async def clean_up(lease: Lease) -> None:
    print(f"process {os.getpid()} cleans up, with token {lease.fencing_token}", flush=True)


def stop_on_failure(job: asyncio.Task[None]) -> None:
    if not job.cancelled() and job.exception():
        signal.raise_signal(signal.SIGTERM)  # shuts the server down


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with locks:
        job = asyncio.create_task(locks.run("clean-up", clean_up, every=1))
        job.add_done_callback(stop_on_failure)
        yield
        job.cancel()
        await asyncio.wait([job])
        if not job.cancelled():
            job.result()  # raises the job's exception


app = FastAPI(lifespan=lifespan)


# From here on: two instances, and somebody who ends them.


def show_until(output: TextIO, text: str) -> None:
    """Print the output of the instances, up to the next line that contains *text*."""
    for line in output:
        print(line, end="", flush=True)
        if text in line:
            return


def main() -> None:
    with contextlib.ExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        command = ("-m", "uvicorn", "fastapi_job:app", "--port", "0", "--log-level", "warning")
        env, folder = {**os.environ, "AIODLOCK_URL": url}, Path(__file__).parent
        reader, writer = os.pipe()
        instances = [
            subprocess.Popen([sys.executable, *command], env=env, cwd=folder, stdout=writer)
            for _ in range(2)
        ]
        os.close(writer)
        output = stack.enter_context(os.fdopen(reader))
        for instance in instances:
            for _ in range(2):
                show_until(output, f"process {instance.pid} cleans up")
            instance.terminate()  # SIGTERM, which uvicorn handles
            instance.wait()
            print(f"process {instance.pid} ends", flush=True)


if __name__ == "__main__":
    main()
