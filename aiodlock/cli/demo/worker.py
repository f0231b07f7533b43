"""A process of the demo: it does one short job after the other under a lock, and says so."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
import threading
import time
from contextlib import suppress
from multiprocessing import parent_process
from typing import TYPE_CHECKING, Final, NamedTuple

from aiodlock import Lease, LeaseLostError
from aiodlock.cli.demo.locks import lock_of

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

QUICK_S: Final = 0.01
_PAUSE_S: Final = 0.005  # Between two jobs, so that our own next try is not always the first.
_STEP_S: Final = 0.05


class Job(NamedTuple):
    """Work to do under the lock. After a fatal job the worker is killed, still holding the lock."""

    seconds: float
    is_fatal: bool = False


def work(lock: str, url: str, prefix: str, demo: Connection) -> None:
    """Work until killed; *demo* hears of each entry, leave and crash, and may order a long job."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the demo, which ends us.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    logging.getLogger("aiodlock").setLevel(logging.ERROR)  # The demo reports lost leases itself.
    threading.Thread(target=_end_with_the_demo, daemon=True).start()
    try:
        asyncio.run(_work(lock, url, prefix, demo))
    except Exception as error:
        with suppress(OSError):
            demo.send(f"{type(error).__name__}: {error}")


async def _work(name: str, url: str, prefix: str, demo: Connection) -> None:
    lock = lock_of(name, url, prefix)
    job: Job | None = None
    while True:
        job = job or (demo.recv() if demo.poll() else Job(QUICK_S))
        try:
            async with lock() as lease:
                await _run_job(job, lease, demo)
                job = None
        except LeaseLostError as error:  # For example, the machine paused for longer than the TTL.
            demo.send(error.reason)
        await asyncio.sleep(_PAUSE_S)


async def _run_job(job: Job, lease: Lease | None, demo: Connection) -> None:
    """Work in short steps, and report the times of the first and the last step.

    The lease is checked for each step, as the guides recommend, so a worker that was paused past
    its TTL takes no further step.
    """

    def take_step() -> int:
        now_ns = time.monotonic_ns()
        if lease:
            lease.check()
        return now_ns

    last_ns = take_step()
    demo.send((last_ns, lease.fencing_token if lease else None))
    try:
        for _ in range(math.ceil(job.seconds / _STEP_S)):
            await asyncio.sleep(min(job.seconds, _STEP_S))
            last_ns = take_step()
        if job.is_fatal:
            # A signal from the parent process could arrive after the lock has been released.
            demo.send(("killed", last_ns))
            # Windows has no SIGKILL, but there SIGTERM ends a process just as abruptly.
            os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))
    finally:
        demo.send(last_ns)


def _end_with_the_demo() -> None:
    demo = parent_process()
    assert demo is not None
    demo.join()
    os._exit(1)
