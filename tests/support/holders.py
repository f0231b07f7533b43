"""Who holds a lock in a test: tasks that are told of their loss, and what the next one has."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple, Self, cast

import pytest
from redis.asyncio import Redis

from aiodlock import AllLeases, Lease, LeaseLostError, Lock, LockClient, Term
from tests.support import leaks
from tests.support.internals import Inbox, QueueStore, RedisStore, Script, Watchdog, _clock, hold_of
from tests.support.polling import HANG_LIMIT_S, until
from tests.support.timing import approx_s

KEY = "aiodlock:{n}"


class Holder:
    """A task that works under a lock for as long as it may, then takes *cleaning_s* to leave."""

    def __init__(self, lock: Lock, cleaning_s: float = 0.002) -> None:
        self._lock = lock
        self._cleaning_s = cleaning_s
        self._entered: asyncio.Future[Lease] = asyncio.get_running_loop().create_future()
        self.task = asyncio.create_task(self._work())
        self.deadline = 0.0
        """The last deadline that its lease had, on the library's clock."""
        self.told_at = 0.0
        """When its body was cancelled, on that clock."""
        self.cancels = 0
        self.has_cleaned_up = False

    async def entered(self) -> Lease:
        async with asyncio.timeout(HANG_LIMIT_S):
            return await self._entered

    async def lost(self, limit_s: float = HANG_LIMIT_S) -> LeaseLostError:
        """What came out of its block; fails if nothing does."""
        with pytest.raises(LeaseLostError) as error:
            await asyncio.wait_for(self.task, limit_s)
        return error.value

    async def _work(self) -> None:
        async with self._lock.acquire() as lease:
            self._entered.set_result(lease)
            try:
                while True:
                    if lease.is_held:
                        self.deadline = max(self.deadline, _clock.now() + lease.remaining)
                    await asyncio.sleep(0.004)
            except asyncio.CancelledError:
                self.told_at = _clock.now()
                self.cancels += 1
                await asyncio.sleep(self._cleaning_s)
                self.has_cleaned_up = True
                raise

    @property
    def late_s(self) -> float:
        """How long after its deadline its body was told."""
        return self.told_at - self.deadline


@contextlib.asynccontextmanager
async def holding(lock: Lock) -> AsyncIterator[Holder]:
    """A holder inside its block; it is cancelled at the end if it is still there."""
    holder = Holder(lock)
    try:
        await holder.entered()
        yield holder
    finally:
        holder.task.cancel()
        await asyncio.wait({holder.task})


@contextlib.asynccontextmanager
async def extensions_seen(redis: Redis) -> AsyncIterator[list[float]]:
    """The instants (the server's clock) of every extension that the server does meanwhile."""
    digest = await script_digest(redis, "extend")
    seen: list[float] = []
    async with redis.monitor() as monitor:

        async def listen() -> None:
            async for command in monitor.listen():
                seen.extend([command["time"]] if digest in command["command"] else [])

        listening = asyncio.create_task(listen())
        try:
            yield seen
        finally:
            listening.cancel()
            await asyncio.wait({listening})


async def script_digest(redis: Redis, name: str) -> str:
    """How requests for one of our scripts can be told from others; the server knows it then."""
    return str(await redis.script_load(Script(name).text))


def hears(locks: LockClient) -> bool:
    """Whether messages reach the waiters of *locks*."""
    return locks._session is not None and cast(QueueStore, locks._session.store).hears


def inbox_of(locks: LockClient) -> Inbox:
    assert locks._session is not None
    return cast(RedisStore, locks._session.store)._inbox


async def begin_to_hear(locks: LockClient) -> None:
    """Subscribe *locks* to its wake-up messages."""
    async with locks.lock("warm up"):
        waiting = asyncio.create_task(locks.lock("warm up").acquire())
        await until(lambda: hears(locks))
    await (await waiting).release()


async def wait_for_renewal(*leases: Lease) -> None:
    """Wait until the watchdog has extended each lease once more."""
    deadlines = [(hold_of(lease), hold_of(lease).deadline) for lease in leases]
    await until(lambda: all(hold.deadline > before for hold, before in deadlines))


async def are_queued(redis: Redis, waiters: int, key: str = KEY) -> bool:
    return int(await redis.zcard(f"{key}:queue")) == waiters


async def drive_into_its_block(work: Any, redis: Redis, key: str = KEY) -> None:
    """Run a coroutine by hand until it holds the lock, and waits by ``asyncio.sleep(0)``."""
    while (waits_for := work.send(None)) is not None or not await redis.exists(key):
        if waits_for is not None:
            waits_for._asyncio_future_blocking = False
            await asyncio.wait([waits_for])


def watchdogs() -> list[str]:
    """Return the names of the watchdog tasks and their children."""
    names = (task.get_name() for task in asyncio.all_tasks())
    return sorted(name for name in names if name.startswith("aiodlock watchdog"))


def watchdog_timers() -> list[asyncio.TimerHandle]:
    """Return the deadline timers of individual leases."""
    timers: list[Any] = timers_of(Watchdog)
    return [timer for timer in timers if timer._callback.__name__ == "_watch_deadline"]


def timers_of(owner: type) -> list[asyncio.TimerHandle]:
    """The timers that call a method of an *owner*."""
    return [
        timer
        for timer in leaks.timers()
        if isinstance(getattr(getattr(timer, "_callback", None), "__self__", None), owner)
    ]


class NextHolder(NamedTuple):
    """What stood in the key at some instant: the next holder's, to be left alone."""

    value: object
    ends_at: float

    @classmethod
    async def of(cls, redis: Redis) -> Self:
        """What stands now."""
        value, asked_at = await redis.get(KEY), _clock.now()
        pttl = await redis.pttl(KEY)
        return cls(value, asked_at + pttl / 1000 if pttl >= 0 else 0.0)

    async def is_untouched(self, redis: Redis) -> bool:
        """Return whether the value and the expiry time are unchanged. Needs the virtual clock."""
        value, ends_at = await NextHolder.of(redis)
        return value == self.value and ends_at == approx_s(self.ends_at)


KINDS: Final[dict[str, Callable[[LockClient], AbstractAsyncContextManager[Any]]]] = {
    "lock": lambda locks: locks.lock("n", on_lost="raise"),
    "reentrant lock": lambda locks: locks.lock("n", reentrant=True, on_lost="raise"),
    "kept for a while": lambda locks: locks.lock("n", hold_at_least=0.05, on_lost="raise"),
    "one of several names": lambda locks: locks.all("m", "n", on_lost="raise"),
    "election": lambda locks: locks.election("n", on_lost="raise"),
    "reader": lambda locks: locks.reader("n", on_lost="raise"),
    "writer": lambda locks: locks.writer("n", on_lost="raise"),
    "permit of one": lambda locks: locks.semaphore("n", permits=1, on_lost="raise"),
    "permit of two": lambda locks: locks.semaphore("n", permits=2, on_lost="raise"),
}


def lease_of(entered: Lease | AllLeases | Term) -> Lease:
    """That of the name `n`, whatever the block was given."""
    if isinstance(entered, AllLeases):
        return entered["n"]
    return entered._lease if isinstance(entered, Term) else entered
