"""One watch for all waiters of a client: it hears of every key that goes under the prefix.

A waiter is woken when the keys ahead of it have been deleted, or when a deletion may have been
missed. The watch never grants a lock: the waiter's next poll confirms that its key is the oldest,
and gives the key its full TTL.

A deletion may be heard before the answer to the look, so the last ones are remembered.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ..._core.backend import NoAnswer
from ..._core.errors import LockError
from ..._core.tasks import stop
from .connection import Gateway, Json, read_answer, revision_of
from .contender import Place
from .keys import Entry, under

_GONE_MAX: Final = 2000
_UNUSED_S: Final = 10.0  # Longer than any waiter pauses.
_AGAIN_S: Final = 0.2


class Watch:
    """Bound: one connection while somebody waits, and an entry for each waiter."""

    def __init__(self, etcd: Gateway, prefix: str, request_timeout: float) -> None:
        self._etcd = etcd
        # From now on: a watch that begins in the past is served only every 100 ms.
        self._request = {"create_request": {**under(prefix), "filters": ["NOPUT"]}}
        self._request_timeout = request_timeout
        self._task: asyncio.Task[None] | None = None
        self._limit: asyncio.Timeout | None = None
        self._wanted_until = 0.0  # On the loop's clock, like the next.
        self._due_at = math.inf  # By when we must hear something.
        self._since = math.inf  # Of what went after this revision, nothing was missed.
        self._gone: OrderedDict[str, int] = OrderedDict()  # By key, the revision.
        self._following: dict[str, tuple[Place, Callable[[], None]]] = {}  # By the key ahead.

    @property
    def hears(self) -> bool:
        return self._since < math.inf

    def want(self) -> None:
        """Somebody waits: begin, or go on. Each poll says so, and that mends a broken watch."""
        self._wanted_until = asyncio.get_running_loop().time() + _UNUSED_S
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="aiodlock watch")
        self._set_limit()

    def follow(self, place: Place, wake: Callable[[], None]) -> None:
        """Call *wake* once, when *place* should read the queue again."""
        while place.ahead and self._is_gone(place.ahead[-1]):
            place.ahead.pop()
        if place.ahead and (place.seen_at >= self._since or not self.hears):
            self._following[place.ahead[-1].key] = place, wake
        else:
            place.ahead = []
            wake()

    def unfollow(self, place: Place) -> None:
        if place.ahead and place in self._following.get(place.ahead[-1].key, ()):
            del self._following[place.ahead[-1].key]

    def expect(self, gone: Entry, seen_at: int) -> None:
        """A poll missed a key that stood at *seen_at*. A watch that stays silent now is dead."""
        if seen_at >= self._since and not self._is_gone(gone):
            self._expect_word()

    async def aclose(self) -> None:
        await stop(self._task)

    async def _run(self) -> None:
        try:
            # Whatever ends it: waiters poll meanwhile, and their polls tell of the trouble.
            with contextlib.suppress(NoAnswer, LockError, TimeoutError):
                async with asyncio.timeout(None) as self._limit:
                    self._expect_word()
                    await self._listen()
        finally:
            has_stood = self.hears
            self._limit, self._since, self._due_at = None, math.inf, math.inf
            self._gone.clear()
        following, self._following = self._following, {}
        for place, wake in following.values() if has_stood else ():
            place.ahead = []
            wake()
        await asyncio.sleep(_AGAIN_S)  # No new one begins until then.

    async def _listen(self) -> None:
        async with self._etcd.stream("watch", self._request) as response:
            while True:
                said = read_answer(await response.read_line())
                if "code" in said or said.get("canceled"):
                    return
                self._hear(said)

    def _hear(self, said: Json) -> None:
        if self._due_at < math.inf:
            self._due_at = math.inf
            self._set_limit()
        gone = {e["kv"]["key"]: int(e["kv"]["mod_revision"]) for e in said.get("events", ())}
        self._gone.update(gone)
        while len(self._gone) > _GONE_MAX:
            self._since = max(self._since, self._gone.popitem(last=False)[1])
        if said.get("created"):
            self._since = revision_of(said)
        for key in tuple(self._following if said.get("created") else gone):
            if key in self._following:
                self.follow(*self._following.pop(key))

    def _is_gone(self, entry: Entry) -> bool:
        return self._gone.get(entry.key, 0) > entry.revision

    def _expect_word(self) -> None:
        self._due_at = min(self._due_at, asyncio.get_running_loop().time() + self._request_timeout)
        self._set_limit()

    def _set_limit(self) -> None:
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(min(self._due_at, self._wanted_until))
