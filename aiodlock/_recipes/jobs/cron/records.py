"""Records on the server that show which scheduled run of a cron job was completed last.

A record is stored as a lock that is in cooldown, which means that it has been released but cannot
be acquired yet. The run's scheduled time (its "tick") is stored in the lock's holder ID. Records
need no other storage, so they work on every backend that supports cooldowns.

Each job alternates between two records, `<name>@tick1` and `<name>@tick2`. Replacing a record means
deleting it and then writing it again, so a crash between those steps loses the record. Only the
older record is ever replaced, so the newer one survives such a crash.

A third record, `<name>@tick0`, shows for a limited time that a shutdown has interrupted a run.

Keeping the job's own lock in cooldown until the next tick would need no records. However, it would
delay a new schedule, and would let an instance whose clock is far behind repeat a tick. A new
record for each run would clutter `aiodlock ls`.

This module calls the backend directly instead of using `Lock`. As a result, records produce no
observer events, and can still be written while the client is closing.
"""

import asyncio
import contextlib
import functools
import math
from typing import Final, NamedTuple

from ...._core.acquiring.policy import EXCLUSIVE_POLICY
from ...._core.acquiring.wait_status import describe_grace_period
from ...._core.base import clock
from ...._core.base.logs import logger
from ...._core.errors import LockError, NewServerError, PermissionDeniedError, TransientError
from ...._core.interface import tokens
from ...._core.interface.backend import Backend
from ...._core.interface.messages import Acquisition, Granted, Refused, make_wrong_type_error
from ...._core.interface.records import LockSnapshot
from ...._core.interface.request_errors import translate_errors

MAX_CLOCK_SKEW_S: Final = 300.0
"""How many seconds the clocks of a job's instances may differ without causing duplicate runs."""

# To record a completed run, the job acquires a lock and then releases it with a cooldown. If the
# process dies between those two requests, the lock expires after this TTL.
_WRITE_TTL_MS: Final = 30_000
# A record's lock name is the job name plus "@tick" and a digit, and must fit in 512 bytes.
_MAX_JOB_NAME_BYTES: Final = 506


class _Record(NamedTuple):
    # The scheduled time of the recorded run. It is -inf if no run is recorded, or if the recorded
    # time is more than `MAX_CLOCK_SKEW_S` ahead of this instance's clock.
    tick: float
    name: str
    values: set[str]  # With Redlock, each node may store a different value.


class LastSuccess(NamedTuple):
    """What the records say about a job's last successful run.

    Attributes:
        tick: The run's scheduled time, or None if no run was found.
        error: Why a record could not be read, or None. That record may hold a later run.
    """

    tick: int | None = None
    error: str | None = None


class TickRecords:
    """Reads and writes the records that show which run of a cron job was completed last.

    The methods take the current POSIX timestamp as `now`. If they fail, they raise
    `ServerUnreachableError`, `PermissionDeniedError` or `WrongLockTypeError`.

    Raises:
        ValueError: `job_name` is too long to be part of a record's name.
    """

    def __init__(self, job_name: str, request_timeout: float) -> None:
        size = len(job_name.encode())
        if size > _MAX_JOB_NAME_BYTES:
            raise ValueError(
                f"The name of a cron job must be at most {_MAX_JOB_NAME_BYTES} UTF-8 bytes; "
                f"got {job_name[:40]!r} ({size} bytes)"
            )
        self._job_name = job_name
        self._names = [f"{job_name}@tick{number}" for number in (1, 2)]
        self._interrupted_name = f"{job_name}@tick0"
        self._timeout = request_timeout

    async def read(self, backend: Backend, now: float) -> float:
        """Return the scheduled time of the last completed run, or -inf if none is recorded."""
        message = f"Failed to look up the last completed run of job {self._job_name!r}"
        with translate_errors(message, name=self._job_name):
            _, newer = await self._read_in_order(backend, now)
        return newer.tick

    async def inspect(self, backend: Backend) -> LastSuccess:
        """Return the last completed run, for display. Report a failure instead of raising it.

        The two records can be on different Redis Cluster shards, so only one may be readable.
        """
        found = await asyncio.gather(*(self._inspect_one(backend, name) for name in self._names))
        ticks = [each.tick for each in found if each.tick is not None]
        errors = (each.error for each in found if each.error is not None)
        return LastSuccess(max(ticks, default=None), next(errors, None))

    async def _inspect_one(self, backend: Backend, name: str) -> LastSuccess:
        try:
            with translate_errors(f"Failed to look up {name!r}", name=name):
                # The reader runs no job, so its clock is no reason to ignore a record.
                record = await self._read_one(backend, name, now=math.inf)
        except LockError as error:
            return LastSuccess(error=str(error))
        return LastSuccess(int(record.tick) if record.values else None)

    async def write(
        self, backend: Backend, holder: str, tick: int, now: float, *, ttl_s: float
    ) -> None:
        """Record that the run scheduled at `tick` has completed, unless a later run is recorded.

        The record expires after `ttl_s` seconds.
        """
        message = f"Failed to save the last run time of job {self._job_name!r}"
        with translate_errors(message, name=self._job_name):
            older, newer = await self._read_in_order(backend, now)
            if newer.tick <= tick:
                await self._replace(backend, older, tokens.format_tick_holder(holder, tick), ttl_s)

    async def read_interrupted(self, backend: Backend, now: float) -> float:
        """Return the scheduled time of a recently interrupted run, or -inf."""
        message = f"Failed to look up the interrupted run of job {self._job_name!r}"
        # With `plain_keys`, an ACL may allow only the other two records.
        with (
            contextlib.suppress(PermissionDeniedError),
            translate_errors(message, name=self._job_name),
        ):
            return (await self._read_one(backend, self._interrupted_name, now)).tick
        return -math.inf

    async def write_interrupted(
        self, backend: Backend, holder: str, tick: int, now: float, *, ttl_s: float
    ) -> None:
        """Record for `ttl_s` seconds that the run scheduled at `tick` was interrupted."""
        message = f"Failed to save the interrupted run of job {self._job_name!r}"
        try:
            with translate_errors(message, name=self._job_name):
                old = await self._read_one(backend, self._interrupted_name, now)
                await self._replace(backend, old, tokens.format_tick_holder(holder, tick), ttl_s)
        except PermissionDeniedError:
            logger.warning(
                "A new instance may skip the interrupted run of job %r, because the server denied "
                "access to the record %r. Allow that key for this user.",
                self._job_name,
                self._interrupted_name,
                extra={"lock_name": self._job_name},
            )

    async def delete_interrupted(self, backend: Backend, now: float) -> None:
        """Delete the record of an interrupted run, if there is one."""
        message = f"Failed to delete the interrupted run of job {self._job_name!r}"
        with (
            contextlib.suppress(PermissionDeniedError),  # As in `read_interrupted`.
            translate_errors(message, name=self._job_name),
        ):
            await self._delete(backend, await self._read_one(backend, self._interrupted_name, now))

    async def _replace(self, backend: Backend, old: _Record, holder: str, ttl_s: float) -> None:
        await self._delete(backend, old)
        await self._create(backend, old.name, holder, ttl_s)

    async def _delete(self, backend: Backend, old: _Record) -> None:
        # Two instances can write a record at the same time if one of them has lost the job's lock
        # without noticing. Delete the old record only if it still has the value that was just read,
        # so that the other instance's new record is not deleted.
        for value in old.values:
            await backend.force_release(old.name, value, is_shared=False, timeout=self._timeout)

    async def _create(self, backend: Backend, name: str, holder: str, ttl_s: float) -> None:
        secret = tokens.generate_secret_number()
        acquisition = EXCLUSIVE_POLICY.create_acquisition(name, holder, secret)
        released = None
        try:
            response = await self._acquire(backend, acquisition)
        finally:
            if acquisition.needs_release:
                released = await backend.release(
                    acquisition, timeout=self._timeout, cooldown_until=clock.now() + ttl_s
                )
        if not isinstance(response, Granted):
            if response.is_grace_period:
                raise TransientError(describe_grace_period(response))
            raise TransientError(f"another instance is writing {name!r}")
        # The record is stored as a cooldown on the lock, and the release above starts that
        # cooldown. So if the release found no lock, the record was not written. The exception is a
        # release that was retried: assume that its first attempt succeeded but the reply was lost.
        if released is None or not (released.removed or released.was_retried):
            raise TransientError(
                f"the record {name!r} expired or was deleted while it was being written"
            )

    async def _acquire(self, backend: Backend, acquisition: Acquisition) -> Granted | Refused:
        """Make one attempt, after waiting out the default grace period if the server is new."""
        attempt = functools.partial(
            backend.acquire,
            acquisition,
            ttl_ms=_WRITE_TTL_MS,
            waiter_ttl_ms=0,
            timeout=self._timeout,
        )
        try:
            return await attempt()
        except NewServerError as error:
            await asyncio.wait((error.grace_ended,))
        try:
            return await attempt()
        except NewServerError as error:
            raise TransientError(str(error)) from None

    async def _read_in_order(self, backend: Backend, now: float) -> list[_Record]:
        """Return the job's two records of completed runs, the older one first."""
        records = [await self._read_one(backend, name, now) for name in self._names]
        return sorted(records)

    async def _read_one(self, backend: Backend, name: str, now: float) -> _Record:
        snapshot = await backend.inspect(name, timeout=self._timeout)
        # With Redlock, read the record from every node that responded. A majority is not needed:
        # a run is recorded only after it has succeeded, so a record on any node proves that it did.
        votes = [vote for vote in snapshot.votes.values() if isinstance(vote, LockSnapshot)]
        if not votes:
            votes = [snapshot]
        values = {holder.value for vote in votes for holder in vote.holders}
        ticks = [tick for tick in map(tokens.parse_tick, values) if tick is not None]
        if snapshot.foreign_type or len(ticks) != len(values):
            raise make_wrong_type_error(name)
        tick = max(ticks, default=-math.inf)
        if tick > now + MAX_CLOCK_SKEW_S:
            # This record was written by an instance whose clock is far ahead of ours. Ignore the
            # record, or this instance would skip every run up to `tick` as already completed.
            logger.warning(
                "The record of the last completed run of job %r has a timestamp that is %.0f s in "
                "the future. This instance is ignoring that record, so it may repeat a run. "
                "Synchronize the clocks of the machines that run this job.",
                self._job_name,
                tick - now,
                extra={"lock_name": self._job_name},
            )
            tick = -math.inf
        return _Record(tick, name, values)
