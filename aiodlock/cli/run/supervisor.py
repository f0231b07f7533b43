"""The course of `aiodlock run`: wait for the lock, run the command, watch the lease, release it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Coroutine, Sequence
from signal import Signals
from typing import Any, Final

from aiodlock import (
    Lease,
    LeaseLostError,
    Lock,
    LockClient,
    LostReason,
    ServerUnreachable,
)
from aiodlock._core.lease import hold_of
from aiodlock._recipes.job import Work
from aiodlock.cli.options import HOLDERS, ExitCode, Failure, check_not_around_us, log
from aiodlock.cli.run.process import Child, running
from aiodlock.cli.run.signals import ENDING, Inbox

# The end of a lease, in which a command that is told to end can do so while it is still ours: a
# third of the ttl at most, which leaves the watchdog another third to try in again.
_GRACE_MAX_S: Final = 5.0
_GRACE_SHARE: Final = 1 / 3
# The end of that grace, in which SIGKILL has its effect.
_RESERVE_SHARE: Final = 0.1
# What a command gets to end in where the lease may be another's already.
_HASTE_S: Final = 1.0


async def run_under(client: LockClient, lock: Lock, command: Sequence[str]) -> int:
    """The exit code of one `aiodlock run`.

    Args:
        client: What *lock* was made by; it is closed at the end.
        lock: With `on_lost="raise"`, for it is not us who work under it.
        command: With its arguments.

    Raises:
        Failure, LockError: The command was not run.
    """
    with Inbox() as inbox:
        async with client:
            log.info("waiting for %r", lock.name)
            began = time.monotonic()
            acquiring = asyncio.ensure_future(_acquired(lock))
            try:
                with inbox.told_to(lambda _: acquiring.cancel()):
                    lease = await acquiring
            except asyncio.CancelledError:
                assert inbox.first is not None
                return 128 + inbox.first
            told = (lease.name, time.monotonic() - began, lease.fencing_token, lease.ttl)
            log.info("got %r after %.1f s, fencing token %d, ttl %g s", *told)
            return await _run_with(lease, command, inbox)


async def run_again(
    client: LockClient, job: Callable[[Work], Coroutine[Any, Any, None]], command: Sequence[str]
) -> int:
    """The exit code of `aiodlock run --every`, which only a signal ends.

    Args:
        client: Closed at the end.
        job: Its `run`, which takes nothing more than the work.
        command: With its arguments.

    Raises:
        LockError: Waiting is no use.
    """
    with Inbox() as inbox:
        stopped_by: list[Signals] = []

        def stop(number: Signals) -> None:
            if number in ENDING:
                stopped_by.append(number)
                running_job.cancel()

        async def work(lease: Lease) -> None:
            status = await _status_of(command, lease, inbox)
            if inbox.end is not None:
                stop(inbox.end)
                if status != 0:  # It is not done: wait for our own cancel.
                    await asyncio.get_running_loop().create_future()
            elif status != 0:
                ended = "was ended" if status is None else f"ended with {status}"
                raise Failure(f"the command {ended}", ExitCode.FAULT)

        async with client:
            running_job = asyncio.ensure_future(job(work))
            with inbox.told_to(stop):
                await asyncio.wait({running_job})
        if not running_job.cancelled():
            running_job.result()
        return 128 + stopped_by[0]


async def _acquired(lock: Lock) -> Lease:
    if os.environ.get(HOLDERS):
        with contextlib.suppress(ServerUnreachable):  # Who waits for the lock waits for it too.
            info = await lock.inspect()
            inside = (one.holder for one in getattr(info, "holders", ()))
            check_not_around_us(lock.name, (info.holder, *inside))
    return await lock.acquire()


async def _run_with(lease: Lease, command: Sequence[str], inbox: Inbox) -> int:
    status: int | None = None
    try:
        async with lease:
            if inbox.first is not None:
                return 128 + inbox.first
            status = await _status_of(command, lease, inbox)
    except LeaseLostError as error:
        if status is not None:
            log.error("%s; the command had ended with %d by then", error, status)
        return ExitCode.LOST
    if status is None:
        return ExitCode.LOST
    log.info("the command ended with %d, %r is released", status, lease.name)
    return status


async def _status_of(command: Sequence[str], lease: Lease, inbox: Inbox) -> int | None:
    """Run *command*; as `_status`. Cancelled, it is told to end, and waited for a moment."""
    # What the command learns of the lease; of its owner token only the part for people.
    environment = os.environ | {
        "AIODLOCK_NAME": lease.name,
        "AIODLOCK_FENCING_TOKEN": str(lease.fencing_token),
        "AIODLOCK_HOLDER": lease.holder,
        HOLDERS: f"{os.environ.get(HOLDERS, '')} {lease.holder}".strip(),
    }
    async with running(command, environment, inbox, lambda: lease.is_held) as child:
        try:
            return await _status(child, lease)
        except asyncio.CancelledError:
            child.end()
            await asyncio.wait({child.ended}, timeout=min(_HASTE_S, lease.ttl * _GRACE_SHARE))
            raise


async def _status(child: Child, lease: Lease) -> int | None:
    """That of *child*; None if it was ended, because the lease did not last as long."""
    grace = min(_GRACE_MAX_S, lease.ttl * _GRACE_SHARE)
    lost = asyncio.create_task(lease.wait_lost())
    try:
        # Once a ttl or so, and once more whenever an extension was late.
        while not lost.done() and lease.remaining > grace:
            await _either(child, lost, within=lease.remaining - grace)
            if child.ended.done():
                return child.ended.result()
        await _end_in_time(child, lease, lost, grace)
        return None
    finally:
        lost.cancel()


async def _end_in_time(
    child: Child, lease: Lease, lost: asyncio.Task[LostReason | None], grace: float
) -> None:
    """SIGTERM; then SIGKILL before the lease is over, or soon if it is another's already.

    SIGKILL also where the command has ended: it may have left some of its group behind.
    """
    left = max(0.0, lease.remaining - grace * _RESERVE_SHARE)
    if lost.done():
        left = min(_HASTE_S, grace)
    log.error("%s; the command gets SIGTERM, and SIGKILL in %.1f s", _loss(lease, lost), left)
    child.end()
    if lost.done():
        await asyncio.wait({child.ended}, timeout=left)
    else:  # If it turns out to be another's, SIGTERM was long enough ago.
        await _either(child, lost, within=left)
    child.kill()


async def _either(child: Child, lost: asyncio.Task[LostReason | None], *, within: float) -> None:
    both: set[asyncio.Future[Any]] = {child.ended, lost}
    await asyncio.wait(both, timeout=within, return_when=asyncio.FIRST_COMPLETED)


def _loss(lease: Lease, lost: asyncio.Task[LostReason | None]) -> str:
    reason = lost.result() if lost.done() else None
    if reason is not None:
        token = lease.fencing_token
        return str(LeaseLostError(name=lease.name, fencing_token=token, reason=reason))
    why = (
        "no server extends it" if hold_of(lease).wants_extension() else "it was held for --max-hold"
    )
    return f"the lease of {lease.name!r} is over in {lease.remaining:.1f} s, for {why}"
