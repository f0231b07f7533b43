"""Run a periodic job on one instance of a FastAPI service at a time.

This program starts two instances and stops them one after the other.

Usage:

    pip install "path/to/aiodlock[fastapi,embedded]" uvicorn
    python fastapi_job.py

To start a single instance against your own server, run `uvicorn fastapi_job:app`.
"""

import contextlib
import os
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
    print(f"Process {os.getpid()} ran the job with token {lease.fencing_token}", flush=True)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with locks, locks.job_group() as jobs:
        await jobs.start("clean-up", clean_up, every=1)
        yield


app = FastAPI(lifespan=lifespan)


# Demo code: start two instances and stop them one after the other.


def print_until(output: TextIO, text: str) -> None:
    """Print the output of the instances, up to the next line that contains `text`."""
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
                print_until(output, f"Process {instance.pid} ran the job")
            instance.terminate()  # uvicorn handles SIGTERM.
            instance.wait()
            print(f"Process {instance.pid} stopped", flush=True)


if __name__ == "__main__":
    main()
