"""One instance that takes its share of a group's names.

How to think about it: nobody hands names out. A member is a reader of the group's name, and counts
the readers each second. From that it knows how many names it should have, but not which. With too
many it gives some up; with too few it looks for free ones. So no other name moves.

Members may count differently for a moment. That makes the shares uneven, and nothing worse: each
name is a lock of its own, and only that keeps two members apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Iterable
from typing import Final

from ..._core import clock
from ..._core.errors import LeaseLostError, LockError, NotAllowedError, ServerUnreachable
from ..._core.lease import Lease
from ..._core.options import Backoff
from ..standby import AccessBackoff
from .group import Group, by_age, quota
from .item_source import Listing, Names, wait
from .worker import Serve, Serving

_log = logging.getLogger("aiodlock")

# Between two counts of the members; and while names are missing.
_COUNT_S: Final = 1.0
_SOON_S: Final = 0.1
# Names that are asked about together; and in a second, where a search is in vain for long.
_AT_ONCE: Final = 100
_IN_VAIN_PER_S: Final = 200
# Between two warnings that a name cannot be taken: thousands may have the same trouble.
_QUIET_S: Final = 60.0


class Member:
    """This instance in a group, for one `async with`. Bound: two tasks for each name it has."""

    def __init__(
        self, group: Group, source: Names, serve: Serve, *, refresh: float, retry: Backoff
    ) -> None:
        self._group = group
        self._listing = Listing(group, source, refresh, self._follow_list)
        self._serve = serve
        self._retry = retry
        self._access_backoff = AccessBackoff(group.name)
        self.joined: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks = asyncio.TaskGroup()
        self._members: list[str] = []
        self._extra: set[str] = set()  # Taken beyond the quota, because nobody else did.
        self._wake = asyncio.Event()
        self._servings: dict[str, tuple[Serving, asyncio.Task[None]]] = {}  # The newest last.
        self._look_at: dict[str, float] = {}  # When a name is worth the next look.
        self._changed_at = self._quiet_until = 0.0

    @property
    def owned(self) -> frozenset[str]:
        """As `Share.owned`."""
        leases = ((name, self._servings[name][0].lease) for name in self._ours())
        return frozenset(name for name, lease in leases if lease and lease.is_held)

    async def run(self) -> None:
        """Until it is cancelled, or meets what waiting cannot mend; every task has ended then."""
        listing = self._listing
        await listing.read()
        chores = listing.keep_reading, listing.keep_ringing, listing.keep_listening, self._sweep
        try:
            async with self._tasks:
                for chore in chores:
                    self._tasks.create_task(chore(), name=f"aiodlock share {self._group.name!r}")
                await self._stay()
        except ExceptionGroup as errors:
            error: BaseException = errors
            while isinstance(error, ExceptionGroup):  # Many names meet the same.
                error = error.exceptions[0]
            name = self._group.name
            _log.error("Share %r stopped: %s", name, error, extra={"lock_name": name})
            raise error from error.__cause__

    async def _stay(self) -> None:
        """Join, and again after each loss; the names have leases of their own."""
        group = self._group
        while True:
            try:
                async with group.joining_again if self.joined.done() else group.joining as lease:
                    if self.joined.done():
                        await self._check_leases()
                        # The others do the same; and the first one back must not take all.
                        await asyncio.sleep(2 * _COUNT_S)
                    else:
                        self.joined.set_result(None)
                    await self._keep_balancing(lease)
            except LeaseLostError:
                pass
            except NotAllowedError as error:
                if not self.joined.done():
                    raise
                await self._access_backoff.wait(error)

    async def _keep_balancing(self, lease: Lease) -> None:
        while True:
            try:
                await wait(self._wake, await self._balance(lease))
            except ServerUnreachable:
                await wait(self._wake, _COUNT_S)
            except NotAllowedError as error:
                await self._access_backoff.wait(error)

    async def _check_leases(self) -> None:
        """A server that forgot the member may have forgotten its names: end their `serve` now."""
        with contextlib.suppress(ServerUnreachable):
            for serving, _ in list(self._servings.values()):
                if serving.lease is not None:
                    with contextlib.suppress(LeaseLostError, RuntimeError):  # Lost, or released.
                        await serving.lease.extend()

    async def _balance(self, lease: Lease) -> float:
        """Count the members, then give up or take; seconds until the next time."""
        standing = await self._group.standing()
        members = [holding.owner for holding in by_age(standing)]
        if standing.inside > len(standing.holders):  # Too many to be told: each rounds up.
            members = [lease.owner_token] * standing.inside
        if lease.owner_token not in members:
            await lease.extend()  # It finds the loss, or mends a node of a quorum.
            return _COUNT_S
        if members != self._members:
            if self._members:  # A newcomer has the newest list.
                self._listing.read_now.set()
            self._members = members
            self._search_anew()
        ends_at = clock.now() + min(_COUNT_S, standing.holders[0].ttl_left or 0.0)
        wanted = quota(len(self._listing.locks), len(members), members.index(lease.owner_token))
        wanted += len(self._extra.intersection(self._ours()))
        self._give_up(self._ours()[wanted:])
        next_at = await self._search(wanted)
        return max(_SOON_S, min(ends_at, next_at) - clock.now())

    async def _search(self, wanted: int) -> float:
        """Take free names until we have so many, for a second at most; when to go on."""
        if len(self._ours()) >= wanted:
            return math.inf
        now = clock.now()
        due = sorted((at, name) for name, at in self._others().items() if at <= now)
        for first in range(0, len(due), _AT_ONCE):
            # To look first costs a request, but observers hear of no thousands of tries in vain.
            free = await self._free(name for _, name in due[first : first + _AT_ONCE])
            room = max(0, wanted - len(self._ours()))
            for serving in [self._take(name) for name in free[:room]]:
                await serving.has_tried.wait()
            if len(self._ours()) >= wanted or clock.now() > now + _COUNT_S:
                break
        return min(self._others().values(), default=math.inf)

    async def _sweep(self) -> None:
        """Take names that stay free although we have enough: the others have another list."""
        await asyncio.shield(self.joined)
        while True:
            # By then a member that has room has found them, or it is a member no more.
            patience_s = max(self._group.joining.ttl, 4 * self._search_s())
            await asyncio.sleep(max(patience_s, self._listing.refresh))
            others = list(self._others())
            free = await self._free(random.sample(others, min(len(others), _AT_ONCE)))
            ends_at = clock.now() + patience_s
            while free and clock.now() < ends_at:
                await asyncio.sleep(patience_s / 4)
                free = await self._free(free)
            for name in free:
                self._extra.add(name)
                self._take(name)
            if free:
                _log.warning(
                    "no member of %r took %r, so this one does; do all have the same list?",
                    self._group.name,
                    free,
                    extra={"lock_name": self._group.name},
                )

    async def _free(self, those: Iterable[str]) -> list[str]:
        """Those that nobody has, and that we may still take when the answers are here."""
        async with asyncio.TaskGroup() as tasks:
            looks = {name: tasks.create_task(self._is_free(name)) for name in those}
        others = self._others()
        return [name for name, look in looks.items() if look.result() and name in others]

    async def _is_free(self, name: str) -> bool:
        """If not, note when to look again: less and less often, but when its lease may be over."""
        pause = min(self._search_s(), 2 * _SOON_S + (clock.now() - self._changed_at) / 2)
        try:
            info = await self._group.lock(name).inspect()
        except LockError as error:
            self._tell(error)  # The search goes on: in a cluster, other servers may answer.
        else:
            if not info.held:
                return True
            pause = pause if info.ttl_left is None else min(pause, info.ttl_left)
        if name in self._look_at:
            self._look_at[name] = clock.now() + pause
        return False

    def _search_s(self) -> float:
        """The longest time between two looks at a name, while we have too few."""
        return max(_COUNT_S, len(self._listing.locks) / _IN_VAIN_PER_S)

    def _follow_list(self) -> None:
        self._give_up(name for name in self._ours() if name not in self._listing.locks)
        self._search_anew()
        self._wake.set()

    def _search_anew(self) -> None:
        """All names are due: those we had first, then by chance, so that members seldom collide."""
        self._extra.clear()  # Another may have room for them now.
        before, self._changed_at = self._look_at, clock.now()
        self._look_at = {
            name: min(before.get(name, 0), -random.random()) for name in self._listing.locks
        }

    def _take(self, name: str) -> Serving:
        def forget(_: object) -> None:  # Not by the task: it may end before its first step.
            del self._servings[name]
            serving.has_tried.set()
            if serving.trouble is not None:
                self._tell(serving.trouble)
            if name in self._look_at:
                self._look_at[name] = -1 if serving.lease else clock.now() + _SOON_S

        lock = self._listing.locks[name]
        serving = Serving(lock, name, self._serve, self._retry)
        task = self._tasks.create_task(serving.run(), name=f"aiodlock serving {lock.name!r}")
        task.add_done_callback(forget)
        self._servings[name] = serving, task
        return serving

    def _give_up(self, those: Iterable[str]) -> None:
        for name in those:
            serving, task = self._servings[name]
            serving.is_ending = True
            task.cancel()

    def _tell(self, error: LockError) -> None:
        if clock.now() >= self._quiet_until:
            self._quiet_until, name = clock.now() + _QUIET_S, error.name
            _log.warning("the share cannot take %r: %s", name, error, extra={"lock_name": name})

    def _ours(self) -> list[str]:
        return [name for name, (serving, _) in self._servings.items() if not serving.is_ending]

    def _others(self) -> dict[str, float]:
        return {name: at for name, at in self._look_at.items() if name not in self._servings}
