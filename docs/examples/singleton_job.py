"""Run a periodic job on one instance at a time, and fail over when an instance stops.

This program starts instances A and B and stops each with SIGTERM, as a deployment would.

Usage:

    pip install "path/to/aiodlock[embedded]"
    python singleton_job.py

To start a single instance against your own server, run `python singleton_job.py NAME`.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from typing import TextIO

from aiodlock import Lease, LockClient
from aiodlock.testing import lock_server


async def serve(name: str) -> None:
    """Run one instance of the service until it receives SIGTERM."""

    async def clean_up(lease: Lease) -> None:
        print(f"{name} ran the job with token {lease.fencing_token}", flush=True)
        await asyncio.sleep(0.1)  # Do the work here.

    # Set an event, because cancelling this task would also cancel a run in progress.
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)

    url = os.environ.get("AIODLOCK_URL", "redis://localhost:6379")
    async with LockClient.from_url(url) as locks, locks.job_group() as jobs:
        await jobs.start("clean-up", clean_up, every=1)
        await stopping.wait()
    print(f"{name} stopped", flush=True)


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
        env = {**os.environ, "AIODLOCK_URL": url}
        reader, writer = os.pipe()
        instances = {
            name: subprocess.Popen([sys.executable, __file__, name], env=env, stdout=writer)
            for name in "AB"
        }
        os.close(writer)
        output = stack.enter_context(os.fdopen(reader))
        for name, instance in instances.items():
            for _ in range(2):
                print_until(output, f"{name} ran the job")
            instance.terminate()
            print_until(output, f"{name} stopped")
            instance.wait()


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(serve(sys.argv[1]))
    else:
        main()
