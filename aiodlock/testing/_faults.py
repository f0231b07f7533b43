"""Trouble for the user's own tests: a lost lease, a paused process, a server that is away.

How to think about it: no time passes. Each function does at once what that time would have done to
the leases of one client: in the client, and on its store. So it takes milliseconds, whatever the
ttl, and the store may be `memory://`.
"""

# ruff: noqa: SLF001 - it reaches into a client, so that the client needs no hooks for tests

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NoReturn

from aiodlock import LockClient, LostReason
from aiodlock._core import clock
from aiodlock._core import tokens as names
from aiodlock._core.acquire import QueuedWait, Waiting
from aiodlock._core.backend import Acquisition, NoAnswer, Opener, Store
from aiodlock._core.controller import Hold
from aiodlock._core.runtime import Session
from aiodlock._core.tasks import outlast

_POLL_S: Final = 0.002


async def lose_lease(locks: LockClient, name: str, *, wait_timeout: float = 2.0) -> None:
    """The lease that *locks* has of *name* is lost now, and the name is free.

    Its holder is told at once: its block is cancelled, and `LeaseLostError` (DELETED) comes out.

    Args:
        locks: The client of the code under test.
        name: The lock's. Where the client has several leases of it, all are lost.
        wait_timeout: Seconds to wait for that lease, for the code may not have it yet.

    Raises:
        TimeoutError: The client had no such lease in that time.
        TypeError, ValueError: An argument is not what is allowed.
    """
    session, name = _session_of(locks), names.checked_name(name)
    ends_at = clock.now() + clock.seconds("wait_timeout", wait_timeout, minimum=0)
    while not (holds := [hold for hold in _held(session) if hold.name == name]):
        if clock.now() >= ends_at:
            held = sorted(hold.name for hold in _held(session))
            raise TimeoutError(f"this client has no lease of {name!r}; it holds {held[:10]}")
        await asyncio.sleep(_POLL_S)
    session.loop.call_soon(_cancel_blocks, holds)
    await _take_away(holds, LostReason.DELETED, session.store.release)


@contextlib.asynccontextmanager
async def paused(locks: LockClient, *, told_after: float = 0.5) -> AsyncIterator[LockClient]:
    """In this block the process of *locks* is paused, for longer than any ttl.

    All its leases are lost (LOOP_STALLED), and it reaches no server. The block gets a second client
    on the same store: do with it what another process does meanwhile.

    No task is stopped. So enter this where your code is to stand still: in a fake of something
    that it awaits.

    Args:
        locks: The client of the code under test.
        told_after: Seconds from the end of the pause until its blocks are cancelled. That stands
            for a write that is on its way already. `lease.check()` raises at once.

    Raises:
        RuntimeError: The client is paused already, or its server is away.
        TypeError, ValueError: An argument is not what is allowed.
    """
    session = _session_of(locks)
    told_after = clock.seconds("told_after", told_after, minimum=0)
    holds, release = _held(session), session.store.release
    other = LockClient(
        _Borrowed(locks._opener),  # type: ignore[arg-type]
        prefix=locks._prefix,
        ttl=locks._ttl,
        wait_timeout=locks._wait_timeout,
        request_timeout=locks._request_timeout,
        label="other",
    )
    with _cut_off(session, "this client is paused; use the one that paused() gives"):
        try:
            await _take_away(holds, LostReason.LOOP_STALLED, release, session._waits)
            async with other:
                yield other
        finally:
            session.loop.call_later(told_after, _cancel_blocks, holds)


@contextlib.asynccontextmanager
async def server_away(locks: LockClient, seconds: float = 0.0) -> AsyncIterator[None]:
    """In this block *locks* reaches no server, and has reached none for *seconds*.

    A lease with less time left is lost at once (UNREACHABLE). The others are at risk, and have so
    much less time; after the block they are extended. A `wait_timeout` runs in real time.

    Args:
        locks: The client of the code under test. Other clients still reach the server.
        seconds: At least 0. Nobody waits for them.

    Raises:
        RuntimeError: The client is paused, or its server is away already.
        TypeError, ValueError: An argument is not what is allowed.
    """
    session, seconds = _session_of(locks), clock.seconds("seconds", seconds, minimum=0)
    holds, release = _held(session), session.store.release
    with _cut_off(session, "the server is away, by server_away()"):
        lost = [hold for hold in holds if hold.validity.left <= seconds]
        for hold in holds:
            hold.validity.deadline -= seconds
            if hold.options.auto_extend:
                hold.validity.ask(hold.options.ttl)
                hold.validity.endanger()
            # Its watchdog sleeps by the old deadline.
            session.loop.call_later(max(0, hold.validity.left) + _POLL_S, hold.notice_deadline)
        session.loop.call_soon(_cancel_blocks, lost)
        try:
            await _take_away(lost, LostReason.UNREACHABLE, release, session._waits)
            yield
        except BaseException:
            session.background.start(_extend(holds), "extending")
            raise
    await _extend(holds)


async def _extend(holds: Sequence[Hold]) -> None:
    for hold in holds:
        if hold.options.auto_extend and hold.wants_extension():
            await hold.extend_once(hold.options.ttl, within=hold.options.request_timeout)


def _session_of(locks: object) -> Session:
    if not isinstance(locks, LockClient):
        raise TypeError(f"locks must be a LockClient; got a {type(locks).__qualname__}")
    return locks._bound()


def _held(session: Session) -> list[Hold]:
    return [hold for hold in session._all_holds() if hold.is_held]


async def _take_away(
    holds: Sequence[Hold],
    reason: LostReason,
    release: Callable[..., Awaitable[object]],
    waits: Iterable[Waiting] = (),
) -> None:
    """They are lost, and gone from the store; their blocks are not told.

    Those of *waits* that stand behind them lose their place first, or they would get the name.
    """
    taken = {hold.name for hold in holds}
    gone = [wait.acquisition for wait in waits if wait.acquisition.name in taken]
    gone += [hold.acquisition for hold in holds]

    async def free() -> None:
        for each in gone:
            copy = Acquisition(each.name, each.token, is_shared=each.is_shared)
            await release(copy, within=holds[0].options.request_timeout)

    for hold in holds:
        hold.lose(reason, tell_blocks=False)
        hold.validity.is_final = False  # From now on it says that the release has begun.
    if holds:
        freeing = holds[0].background.start(free(), "releasing")
        # The caller may be in one of those blocks, and be cancelled. Bound: each request has one.
        if cancelled := await outlast(freeing, within=math.inf):
            raise cancelled


def _cancel_blocks(holds: Sequence[Hold]) -> None:
    for hold in holds:
        # A block that is being left could not take the cancel back.
        if hold.cancels_blocks and not hold.validity.is_final:
            for block in hold.blocks:
                block.cancel()


@contextlib.contextmanager
def _cut_off(session: Session, why: str) -> Iterator[None]:
    """No request of the client is answered, and none of its waiters hears of a hand-off."""

    async def fail(*_: object, **__: object) -> NoReturn:
        await asyncio.sleep(0)
        raise NoAnswer(why)

    async def extend(leases: Sequence[object], **_: object) -> list[NoAnswer]:
        return [NoAnswer(why) for _ in leases]

    store = session.store
    if "acquire" in vars(store):
        raise RuntimeError("this client is inside paused() or server_away() already")
    waits = [wait for wait in session._waits if isinstance(wait, QueuedWait)]
    with contextlib.ExitStack() as undo:

        def hide(owner: object, method: str, by: object) -> None:
            setattr(owner, method, by)
            undo.callback(delattr, owner, method)

        hide(store, "extend", extend)
        for method in ("acquire", "release", "inspect", "downgrade", "end"):
            hide(store, method, fail)
        for wait in waits:
            undo.callback(wait.poke)
            hide(wait, "poke", lambda: None)
        yield


class _Borrowed(Opener):
    """The store of another client, which stays that one's to close."""

    def __init__(self, opener: Opener) -> None:
        self._opener = opener
        self.lacks = opener.lacks

    @property
    def address(self) -> str:
        return self._opener.address

    def open(self, **options: Any) -> Store:
        return self._opener.open(**options)
