"""The store on etcd: who may ask when, and who is told what.

How to think about it: a `Place` knows what to ask for one acquisition. Here each such step becomes
a request, in a task of its own. Only a few run at once, each sort in a lane of its own, so that a
crowd that acquires cannot keep a holder from extending.

To look at a queue, etcd reads all of it. So of our waiters for one name only the first looks, and
seldom while it is far back. Else a poll only shows that the waiter lives, and tells what was seen.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar

from ..._core import clock
from ..._core.acquire import LAST_TRY_S
from ..._core.backend import (
    Acquisition,
    Granted,
    Granting,
    NoAnswer,
    NotOurs,
    Refused,
    Released,
    Standing,
    Waiter,
)
from ..._core.errors import LockError
from ..inflight import Requests, answer, insist
from . import diagnostics as operators
from .batching import Deletions
from .cleanup import CleanupTasks, ObservedCooldowns
from .connection import Gateway, Unreached
from .contender import Behind, Place
from .keys import path_of
from .lease_pool import Lives
from .wakeups import Watch

_T = TypeVar("_T")

_AT_ONCE: Final = {"acquire": 8, "poll": 4, "extend": 4, "release": 64, "other": 4}
# So many of our waiters for one name have a key. Later ones wait here, and cost etcd nothing.
_QUEUED_MAX: Final = 300
# How often a waiter looks who is far back: with a watch, and without one.
_LOOK_S, _LOOK_DEAF_S = 6.0, 1.0
_FRESH_S: Final = 2.0  # For so long a refusal may stand for the answer to a last try.
# To join a queue takes so many calls. If they had to share one `request_timeout`, a busy etcd would
# see the same clients begin again and again.
_CALLS_OF_POLL: Final = 7


@dataclass(slots=True)
class _Line:
    """Our waiters for one name, by token in their order, and what one of them saw last."""

    places: dict[str, Place] = field(default_factory=dict)
    refused: Refused | None = None
    refused_at: float = 0.0

    def is_full_before(self, place: Place) -> bool:
        """Whether it must wait without a key."""
        first = itertools.islice(self.places.values(), _QUEUED_MAX)
        return not place.revision and place not in first

    def knows_enough(self, place: Place, fresh_s: float) -> bool:
        """Whether *place* need not look: its turn is not near, or another of ours is before it."""
        if self.is_full_before(place) or place.is_far_back(fresh_s):
            return True
        revisions = (other.revision for other in self.places.values())
        return bool(place.ahead) and any(0 < other < place.revision for other in revisions)


class EtcdStore:
    has_queue = True
    extends_together = 1

    def __init__(self, etcd: Gateway, prefix: str, request_timeout: float) -> None:
        self._etcd = etcd
        self._prefix = prefix
        self._request_timeout = request_timeout
        self._requests = Requests(request_timeout)
        self._polls = Requests(_CALLS_OF_POLL * request_timeout)
        self._lanes = {lane: asyncio.Semaphore(most) for lane, most in _AT_ONCE.items()}
        self._lives = Lives(etcd)
        self._deletions = Deletions(etcd)
        self._watch = Watch(etcd, prefix, request_timeout)
        # Bound: an entry for each task that acquires.
        self._waiters: dict[str, Waiter] = {}
        self._names: dict[str, str] = {}
        self._lines: dict[str, _Line] = {}
        self._cleanup = CleanupTasks()
        self._cooldowns = ObservedCooldowns()

    @property
    def hears(self) -> bool:
        return self._watch.hears

    def enlist(self, token: str, waiter: Waiter) -> None:
        self._waiters[token] = waiter

    def listen(self, token: str) -> None:
        """Its poll has begun the watch already."""

    def delist(self, token: str) -> None:
        self._waiters.pop(token, None)
        if (name := self._names.pop(token, None)) is not None:
            places = self._lines[name].places
            self._watch.unfollow(places.pop(token))
            if not places:
                del self._lines[name]
            for last in itertools.islice(places, _QUEUED_MAX - 1, _QUEUED_MAX):
                self._waiters[last].poke()  # It may have a key now.

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, alive_ms: int, within: float
    ) -> Granted | Refused:
        name, token, asked_at = acquisition.name, acquisition.token, clock.now()
        place = acquisition.traces = acquisition.traces or self._place(acquisition)
        line, waiter = _Line(), self._waiters.get(token)
        if waiter is not None:
            line = self._lines.setdefault(name, line)
            line.places[token], self._names[token] = place, name
            if line.refused and line.is_full_before(place):
                return line.refused._replace(place=-1)
        self._watch.unfollow(place)
        acquisition.may_stand = acquisition.was_sent = True
        poll = partial(self._poll, place, line, ttl_ms / 1000, alive_ms / 1000)
        try:
            got = await self._ask("poll" if place.revision else "acquire", name, poll, within)
        except Unreached:
            acquisition.may_stand = acquisition.was_sent = place.may_stand
            raise
        except NoAnswer:
            # A wait may be too short to join the queue, though etcd has just said who holds.
            if line.refused and within <= LAST_TRY_S and asked_at < line.refused_at + _FRESH_S:
                return line.refused._replace(place=-1)
            raise
        acquisition.may_stand = place.may_stand
        if isinstance(got, Granted):  # Its life may be longer than was asked for.
            return got._replace(deadline=min(got.deadline, clock.deadline(asked_at, ttl_ms)))
        if waiter is not None and place.ahead:
            self._watch.follow(place, waiter.poke)
        return got

    async def _poll(self, place: Place, line: _Line, ttl: float, alive: float) -> Granted | Refused:
        async with place.turn:
            if place.is_given_up:
                raise NoAnswer("its release came first")
            if is_queued := await place.stay(alive):
                self._watch.want()
            if line.refused and line.knows_enough(place, _LOOK_S if self.hears else _LOOK_DEAF_S):
                return line.refused._replace(place=len(place.ahead) - 1)
            if not is_queued and not line.refused:
                tried = await self._note(await place.take(ttl), place, line)
                if isinstance(tried, Granted) or not alive:
                    return tried
            self._watch.want()
            ahead, seen_at = place.ahead, place.seen_at
            got = await place.queue(ttl, alive)
            if ahead and all(entry.key != ahead[-1].key for entry in place.ahead):
                self._watch.expect(ahead[-1], seen_at)
            return await self._note(got, place, line)

    async def _note(self, got: Granted | Behind, place: Place, line: _Line) -> Granted | Refused:
        """The answer for the core. A refusal is remembered for the whole *line*."""
        if isinstance(got, Granted):
            return got
        left = await self._lives.left(got.first.life_id)
        # Zero proves nothing: a new leader also reports it for a lease that it has yet to apply.
        if left and got.first.is_cooldown:
            left = self._cooldowns.observe(got.first.life_id, left)
            if left <= 0:
                await self._lives.end(got.first.life_id)
                raise NoAnswer("an overdue cooldown was removed; the attempt must be repeated")
        line.refused = Refused(got.first.value, left, len(place.ahead) - 1, got.waiters)
        line.refused_at = clock.now()
        return line.refused

    async def extend(
        self, leases: Sequence[Granting], *, ttl_ms: int, within: float
    ) -> Sequence[float | NotOurs | LockError | NoAnswer]:
        (acquisition,) = [lease.acquisition for lease in leases]
        place: Place = acquisition.traces

        async def extend() -> float | NotOurs:
            # A short lease cannot wait for `request_timeout` to find out that a member is silent.
            async with asyncio.timeout(within), place.turn:
                return await place.extend(ttl_ms)

        try:
            return [await self._ask("extend", acquisition.name, extend, within)]
        except (NoAnswer, LockError) as error:
            return [error]

    async def release(
        self,
        acquisition: Acquisition,
        *,
        within: float,
        keep_until: float | None = None,
        insists: bool = True,
    ) -> Released:
        place: Place = acquisition.traces or self._place(acquisition)

        async def release() -> Released:
            async with place.turn:
                if acquisition.traces is None:
                    return await place.break_lock()
                released = await place.release(keep_until)
            if released.removed and place.life is not None and keep_until is not None:
                revoke = partial(self._revoke, acquisition.name, place.life.id)
                self._cleanup.schedule(place.life, keep_until, revoke)
            return released

        async def ask(within: float) -> Released:
            end = clock.now() + within
            is_kept = keep_until is not None and keep_until > clock.now()
            if not is_kept and await place.release_with(self._deletions, within):
                return Released(True, None, repeated=False)
            return await self._ask("release", acquisition.name, release, end - clock.now())

        try:
            return await (insist(ask, within) if insists else ask(within))
        except (NoAnswer, LockError):
            if place.may_stand:  # The caller only retries until the key should have expired.
                expires_at = place.life.ends_at if place.life else clock.now()
                self._cleanup.schedule(place, expires_at, partial(ask, self._request_timeout))
            raise

    async def _revoke(self, name: str, life_id: str) -> None:
        await self._ask("other", name, partial(self._lives.end, life_id), self._request_timeout)

    async def inspect(self, name: str, *, within: float, tells_queue: bool = False) -> Standing:
        path = path_of(self._prefix, name)
        look = partial(operators.standing, self._etcd, self._lives, path, tells_queue=tells_queue)
        return await insist(partial(self._ask, "other", name, look), within)

    def key_of(self, name: str) -> str:
        return path_of(self._prefix, name)

    async def names(self, begin: str, *, within: float) -> Collection[str]:
        look = partial(operators.names, self._etcd, self._prefix, begin)
        return await insist(partial(self._ask, "other", begin, look), within)

    async def examine(self, *, ttl: float, within: float) -> Sequence[tuple[str, str]]:
        return await operators.examine(self._etcd, self._prefix, ttl=ttl, within=within)

    async def aclose(self) -> None:
        try:
            await self._cleanup.aclose()
            await self._requests.drain()
            await self._polls.drain()
            await self._deletions.drain()
            await self._watch.aclose()
            await self._lives.aclose()
        finally:
            await self._etcd.aclose()
        await asyncio.sleep(0)  # Sockets close in the next turn of the loop.

    def _place(self, acquisition: Acquisition) -> Place:
        path = path_of(self._prefix, acquisition.name)
        return Place(self._etcd, self._lives, path, acquisition.token)

    async def _ask(
        self, lane: str, name: str, step: Callable[[], Coroutine[Any, Any, _T]], within: float
    ) -> _T:
        """Do *step* when its lane has room.

        It waits for that for half of its time. Else, in a crowd, each step would begin just before
        its caller gives up, and every answer would be in vain.
        """
        room, end = self._lanes[lane], clock.now() + within
        try:
            async with asyncio.timeout(within / 2):
                await room.acquire()
        except TimeoutError:
            raise NoAnswer("etcd has not answered the requests before this one yet") from None
        request = (self._polls if lane in ("acquire", "poll") else self._requests).start(step())
        request.add_done_callback(lambda _: room.release())
        try:
            return await answer(request, end - clock.now())
        except LockError as error:
            error.name = name
            raise
