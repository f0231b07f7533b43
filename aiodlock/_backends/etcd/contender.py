"""The key of one acquisition, from the write that makes it to the one that deletes it.

How to think about it: the key is made once, and keeps its place by its create revision. After that
it only moves from life to life: a short one while it waits, that of the ttl while it holds.

A write without an answer may still arrive, at any time. Two rules make it harmless. If it was to
make the key, we end the life that it names before we do anything else. If it was to move the key,
we move the key again before we rely on a life: moves are numbered, and etcd refuses an older one.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from typing import Final, NamedTuple

from ..._core import clock
from ..._core import tokens as names
from ..._core.backend import Granted, NoAnswer, NotOurs, Released
from ..inflight import answer
from .batching import Deletions
from .connection import Gateway, Json, revision_of
from .keys import NEWEST_FIRST, OLDEST_FIRST, Entry, created, encoded, entries, note, under
from .lease_pool import Life, Lives, whole

# A waiter knows so many of the keys before it; when they are gone, it looks again.
_AHEAD_MAX: Final = 4
# A life that was renewed within this share of its time serves a new lock as it is.
_FRESH_SHARE: Final = 0.003


class Behind(NamedTuple):
    """Another key is the first, and so many wait."""

    first: Entry
    waiters: int


class Place:
    """One thing is done at a time, by who has `turn`.

    Attributes:
        revision: That at which the key was made; 0 while we know of none.
        ahead: The keys right before ours at the revision `seen_at`, the nearest last.
        sees_all: Whether there were no others before it.
    """

    def __init__(self, etcd: Gateway, lives: Lives, path: str, token: str) -> None:
        self._etcd = etcd
        self._lives = lives
        self.token = token
        self.key = encoded(f"{path}/{token}")
        self._all = under(f"{path}/")
        self._first = {**self._all, **OLDEST_FIRST, "limit": 1}
        self.turn = asyncio.Lock()
        self.revision = self.seen_at = 0
        self.ahead: list[Entry] = []
        self.sees_all = False
        self._looked_at = 0.0
        self.life: Life | None = None  # That of the key; None after a move without an answer.
        self._doubt: Life | None = None  # Named by a write that may yet make the key.
        self._promised = 0.0  # Until when the holder counts on the key.
        self._moves = itertools.count(1)
        self._deletion: asyncio.Future[bool | None] | None = None
        self._releases = 0
        self.is_given_up = self._is_released = False

    @property
    def may_stand(self) -> bool:
        """Whether the key is there, or may come."""
        return bool(self.revision or self._doubt)

    def is_far_back(self, fresh_s: float) -> bool:
        """Whether many are before it, by a look within the last *fresh_s* seconds."""
        is_fresh = clock.now() < self._looked_at + fresh_s
        return is_fresh and len(self.ahead) == _AHEAD_MAX and not self.sees_all

    # Getting it.

    async def take(self, ttl: float) -> Granted | Behind:
        """Hold the name if nobody holds or waits."""
        said = await self._make(ttl, unless=self._all, otherwise=[{"request_range": self._first}])
        if self.revision:
            if not await self._replace_outdated_lease(ttl, _nearly(ttl)):
                raise NoAnswer("the key was deleted during a leader election")
            return self.granted(ttl)
        found = said["responses"][0]["response_range"]
        return Behind(entries(found)[0], int(found["count"]) - 1)

    async def stay(self, alive: float) -> bool:
        """Show that the waiter lives. False: it has no key, or was away for too long."""
        until = clock.now() + whole(alive) - alive / 4
        if self.revision and self.life is None:
            await self._move(alive, until)
        elif self.life is not None and not await self._lives.prolong(self.life, until):
            self._forget()
        return await self._replace_outdated_lease(alive, until)

    async def queue(self, ttl: float, alive: float) -> Granted | Behind:
        """Stand in the queue, and hold the name if ours is the oldest key."""
        if not self.revision:
            await self._make(alive, unless={"key": self.key})
        # Not together with the write: etcd does those one by one, and this reads the whole queue.
        ours = {**NEWEST_FIRST, "limit": _AHEAD_MAX + 1, "max_create_revision": self.revision}
        look = [{"request_range": self._first}, {"request_range": {**self._all, **ours}}]
        said = await self._etcd.ask("kv/txn", {"success": look})
        oldest, nearest = (each["response_range"] for each in said["responses"])
        ahead = entries(nearest)[::-1]
        if ahead and (own := ahead.pop()).key == self.key and own.revision == self.revision:
            (first,) = entries(oldest)
            self.ahead, self.sees_all, self.seen_at = ahead, first in ahead, revision_of(said)
            self._looked_at = clock.now()
            if ahead:
                return Behind(first, int(oldest["count"]) - 1)
            if await self._last(ttl, _nearly(ttl)):
                return self.granted(ttl)
        self._forget()
        raise NoAnswer("its place in the queue was deleted")

    def granted(self, ttl: float) -> Granted:
        """Ours is the oldest key: for *ttl*, or for what is left of its life."""
        assert self.life is not None
        self._promised = min(clock.now() + ttl, self.life.ends_at)
        deadline = clock.deadline(self._promised - ttl, clock.ttl_ms(ttl))
        return Granted(names.value_of(self.token, self.revision), self.revision, deadline)

    # Keeping it.

    async def extend(self, ttl_ms: int) -> float | NotOurs:
        """The new deadline."""
        asked_at = clock.now()
        until = max(self._promised, asked_at + ttl_ms / 1000)
        ttl = max(ttl_ms / 1000, self._promised - asked_at)
        if self.revision and not self.is_given_up and await self._last(ttl, until):
            self._promised = until
            return clock.deadline(asked_at, ttl_ms)
        return NotOurs(await self._another())

    # Giving it up.

    async def release_with(self, others: Deletions, within: float) -> bool:
        """The usual release, which shares its request. False: `release` must do the rest."""
        if self.revision and not self.is_given_up and not self.turn.locked():
            self.is_given_up, self._deletion = True, others.delete(self.key)
        removed = await answer(self._deletion, within) if self._deletion else None
        if self._deletion is None:  # There was none, or another caller has taken its answer.
            return False
        self._deletion = None
        if removed is None:
            self._releases += 1
        elif removed:
            self._is_released = True
            self._lives.lay_by(self.life)
            self._forget()
        return bool(removed)

    async def release(self, keep_until: float | None) -> Released:
        """Delete the key; or leave it, as nobody's, on a life that lasts until *keep_until*."""
        self.is_given_up = True
        self._releases += 1
        await self._end_doubt()
        if self._is_released:
            return Released(False, None, repeated=True)
        removed = False
        if self.revision and keep_until is not None and (left := keep_until - clock.now()) > 0:
            removed = await self._move(left, keep_until, is_kept=True)
        elif self.revision and (removed := await self._delete(self.key)):
            self._lives.lay_by(self.life)
            self._forget()
        another = await self._another() if self._promised and not removed else None
        self._is_released = True
        return Released(removed, another, repeated=self._releases > 1)

    async def break_lock(self) -> Released:
        """Release for another, who holds or waits. A name that it has kept stays taken."""
        first = entries(await self._etcd.ask("kv/range", self._first))
        repeated = self._releases > 0
        if first and self.token in (first[0].owner, first[0].value):
            self._releases += 1
            return Released(await self._delete(first[0].key), None, repeated)
        if first and first[0].key != self.key:
            await self._delete(self.key)
        return Released(False, None, repeated)

    # The writes.

    async def _make(self, ttl: float, *, unless: Json, otherwise: Sequence[Json] = ()) -> Json:
        """Make the key, *unless* one of those keys is there."""
        await self._end_doubt()
        life = self._doubt = await self._lives.take(ttl, _nearly(ttl))
        put = {"request_put": {"key": self.key, "lease": life.id, "value": note(0)}}
        txn = {"compare": [created(unless, 0)], "success": [put], "failure": otherwise}
        said = await self._etcd.ask("kv/txn", txn)
        self._doubt = None
        if said.get("succeeded"):
            self.revision, self.life = revision_of(said), life
        else:
            self._lives.lay_by(life)
        return said

    async def _end_doubt(self) -> None:
        if self._doubt is not None:
            await self._lives.end(self._doubt.id)
            self._doubt = None

    async def _last(self, ttl: float, until: float) -> bool:
        """Make the key last *until* then, and not much longer: its holder may die."""
        life = self.life
        if life is not None and (life.ends_at >= until or life.seconds == whole(ttl)):
            is_stored = await self._lives.prolong(life, until) and await self._exists()
        else:
            is_stored = await self._move(ttl, until)
        return is_stored and await self._replace_outdated_lease(ttl, until)

    async def _exists(self) -> bool:
        """Confirm a renewal with a majority. A lease can be renewed after its key was deleted."""
        found = entries(await self._etcd.ask("kv/range", {"key": self.key}))
        return bool(found) and found[0].revision == self.revision

    async def _replace_outdated_lease(self, ttl: float, until: float) -> bool:
        """Move the key off a lease that a former leader may revoke. Return False if it is gone.

        A holder must call this after a linearizable request, whose response has the current term.
        Repeats only if there was another election, and at most until the request times out.
        """
        while self.life is not None and not self._lives.is_current(self.life):
            await self._move(ttl, until)
        return bool(self.revision)

    async def _move(self, ttl: float, until: float, *, is_kept: bool = False) -> bool:
        """Hang the key on another life. False: the key is gone."""
        # A cooldown needs a new etcd lease, because waiters rely on its remaining TTL. A former
        # leader could have missed the renewal of a reused one, and report too little.
        life = await (self._lives.grant(ttl) if is_kept else self._lives.take(ttl, until))
        old, self.life = self.life, None
        noted = {"key": self.key, "value": note(next(self._moves), is_kept=is_kept)}
        is_ours = created({"key": self.key}, self.revision)
        is_newest = {**noted, "target": "VALUE", "result": "LESS"}
        put = {"request_put": {**noted, "lease": life.id}}
        said = await self._etcd.ask("kv/txn", {"compare": [is_ours, is_newest], "success": [put]})
        if said.get("succeeded"):
            self.life = life
            self._lives.lay_by(old)
        else:
            self._forget()
            self._lives.lay_by(life)
        return bool(self.revision)

    async def _delete(self, key: str) -> bool:
        """Not in a transaction: etcd may refuse those when its quota is full."""
        return int((await self._etcd.ask("kv/deleterange", {"key": key})).get("deleted", 0)) > 0

    async def _another(self) -> str | None:
        first = entries(await self._etcd.ask("kv/range", self._first))
        return first[0].value if first and first[0].key != self.key else None

    def _forget(self) -> None:
        self.revision, self.life, self.ahead = 0, None, []


def _nearly(ttl: float) -> float:
    return clock.now() + ttl * (1 - _FRESH_SHARE)
