"""Run a cron job on only one of three machines.

Each machine has these lines in its crontab:

    AIODLOCK_URL=redis://locks.example:6379
    */5 * * * *  aiodlock run -q -n -E 0 --ttl 60 --hold-at-least 60 report -- /srv/report

This program simulates one scheduled run. The clock of machine C is two seconds behind.

Usage:

    pip install 'path/to/aiodlock[embedded]'
    python cron_job.py
"""

import asyncio
import contextlib
import os
import sys

from aiodlock.testing import lock_server

OPTIONS = ("-q", "-n", "-E", "0", "--ttl", "60", "--hold-at-least", "60")


def job() -> None:
    """Stand in for the scheduled command, which can be any program."""
    print("Generated the report with token", os.environ["AIODLOCK_FENCING_TOKEN"])


async def run_cron(machine: str, url: str, *, delay: float) -> None:
    """Start the job as cron would, after `delay` seconds."""
    await asyncio.sleep(delay)
    args = ("-m", "aiodlock", "run", *OPTIONS, "report", "--", sys.executable, __file__, "job")
    env = {**os.environ, "AIODLOCK_URL": url}
    process = await asyncio.create_subprocess_exec(sys.executable, *args, env=env)
    print(f"Machine {machine}: exit code {await process.wait()}")


async def main() -> None:
    with contextlib.ExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        await asyncio.gather(
            run_cron("A", url, delay=0), run_cron("B", url, delay=0), run_cron("C", url, delay=2)
        )


if __name__ == "__main__":
    if sys.argv[1:] == ["job"]:
        job()
    else:
        asyncio.run(main())
