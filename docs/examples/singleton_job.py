"""A job that one instance of a service at a time runs; when that one ends, another goes on.

Run it:

    pip install 'path/to/aiodlock[embedded]'
    python singleton_job.py

It starts a lock server (AIODLOCK_URL takes yours) with the instances A and B. It first ends A,
as a deployment does it, by SIGTERM; then B. To run one instance alone: `python singleton_job.py TOKEN_C`.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from typing import TextIO

from aiodlock import Lease, LockClient
from aiodlock.testing import lock_server


async def serve(name: str) -> None:
    """What each instance does."""

    async def clean_up(lease: Lease) -> None:
        print(f"{name} cleans up, with token {lease.fencing_token}", flush=True)
        await asyncio.sleep(0.1)  # the work

    url = os.environ.get("AIODLOCK_URL", "redis://localhost:6379")
    async with LockClient.from_url(url) as locks, asyncio.TaskGroup() as tasks:
        job = tasks.create_task(locks.run("clean-up", clean_up, every=1))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, job.cancel)
    print(f"{name} ends", flush=True)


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
                show_until(output, f"{name} cleans up")
            time.sleep(0.5)  # between two runs
            instance.terminate()
            show_until(output, f"{name} ends")
            instance.wait()


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(serve(sys.argv[1]))
    else:
        main()
