"""Protect a FastAPI endpoint with a lock that all instances share.

This program starts two instances and sends them concurrent requests to charge the same invoice.

Usage:

    pip install 'path/to/aiodlock[fastapi,embedded]' uvicorn
    python fastapi_lock.py

To start a single instance against your own server, run `uvicorn fastapi_lock:app`.
"""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI

from aiodlock import Lease, LockClient
from aiodlock.fastapi import Locked, install
from aiodlock.testing import lock_server

locks = LockClient.from_url(os.environ.get("AIODLOCK_URL", "redis://localhost:6379"), ttl=10)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with locks:
        yield


app = FastAPI(lifespan=lifespan)
install(app, locks)


@app.post("/invoices/{invoice_id}/charge")
async def charge(
    invoice_id: int, lease: Annotated[Lease, Locked("invoice:{invoice_id}", wait_timeout=5)]
) -> dict[str, int]:
    start_ns = time.monotonic_ns()
    await charge_customer(invoice_id)
    lease.check()
    return {"process": os.getpid(), "token": lease.fencing_token, "start_ns": start_ns}


async def charge_customer(_invoice_id: int) -> None:
    await asyncio.sleep(0.1)  # Call the payment provider here.


# Demo code: start two instances and send requests to both.


def start_instance(url: str) -> tuple[subprocess.Popen[bytes], int]:
    """Return a new server process and its port. Early requests wait in the socket backlog."""
    listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        process = subprocess.Popen(
            [
                *(sys.executable, "-m", "uvicorn", "fastapi_lock:app"),
                *("--fd", str(listener.fileno()), "--log-level", "warning"),
            ],
            cwd=Path(__file__).parent,
            env={**os.environ, "AIODLOCK_URL": url},
            pass_fds=[listener.fileno()],
        )
        return process, listener.getsockname()[1]


def post_charge(port: int) -> dict[str, int]:
    request = urllib.request.Request(f"http://127.0.0.1:{port}/invoices/42/charge", method="POST")
    with urllib.request.urlopen(request, timeout=30) as response:
        return dict(json.load(response))


async def main() -> None:
    with contextlib.ExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        instances = [start_instance(url) for _ in range(2)]
        for process, _ in instances:
            stack.enter_context(process)
            stack.callback(process.terminate)
        ports = [port for _, port in instances] * 3
        results = await asyncio.gather(*(asyncio.to_thread(post_charge, port) for port in ports))
    for result in sorted(results, key=lambda result: result["start_ns"]):
        print(f"Process {result['process']} charged the invoice with token {result['token']}")


if __name__ == "__main__":
    asyncio.run(main())
