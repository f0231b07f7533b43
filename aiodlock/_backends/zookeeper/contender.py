"""The node of one acquisition, from its first request until the server has said that it is gone.

How to think about it: a node lives as long as its session, and that may be for months. So each
place has an end on our own clock. A poll or an extension moves the end; when it comes, the node is
deleted, again and again until that is answered.

A create or a delete without an answer leaves the place *in doubt*. The next step then looks for
its node in the queue. But a server that was frozen may do that request even later, if we have
greeted it again meanwhile. So a node never holds once its delete was sent; and each create has a
name of its own, so that the store can tell a *stray* node from the one that counts.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Final

from ..._core import clock
from ..._core import tokens as names
from ..._core.backend import Acquisition, Granted, NoAnswer, NotOurs, Refused, Released
from ..inflight import Requests
from . import protocol as wire
from .lock_queue import Line, Node, node_of
from .protocol import Connection, Forbidden

_AGAIN_S: Final = 0.5
# The numbers of a container end at 2**31. Before that it must run empty, and is made anew.
_NUMBER_MAX: Final = 2_000_000_000


class Place:
    """Where *acquisition* stands. *poke* tells its waiter to ask again."""

    line: Line | None = None
    """Where something of it may be."""
    is_in_doubt = False
    is_given_up = False
    _node: Node | None = None
    _ahead: Node | None = None  # The one that it watches, while the watch stands.
    _was_deleted = False  # A delete was sent.
    _creates = 0
    _ends_at = 0.0
    _timer: asyncio.TimerHandle | None = None

    def __init__(
        self, acquisition: Acquisition, requests: Requests, poke: Callable[[str], None]
    ) -> None:
        self._token = acquisition.token
        self.stem = f"{self._token}|"
        """How the name of its node begins."""
        self._requests = requests
        self._poke = poke
        self._turn = asyncio.Lock()  # One at a time makes or deletes its node.

    @property
    def has_node(self) -> bool:
        return self._node is not None

    def poll(self, alive_ms: int) -> Refused | None:
        """Without a request, while its watch stands and its line is fresh: in a long queue."""
        line, node = self.line, self._node
        if line is None or node is None or self._ahead is None or line.is_old:
            return None
        index = line.index(node)
        if not index or line.nodes[index - 1] != self._ahead:
            return None
        self.end_at(clock.now() + alive_ms / 1000)
        return _refused(line, index - 1)

    async def acquire(
        self, find_line: Callable[[], Awaitable[Line]], ttl_ms: int, alive_ms: int
    ) -> Granted | Refused:
        """One try. Bound: the time of its request."""
        async with self._turn:
            if self._was_deleted:
                await self._delete()
            line = self.line
            if line is None or line.session.is_over:
                self.leave()
                self.join(line := await find_line())
            life_ms = alive_ms
            try:
                outcome = await self._try(line, ttl_ms, may_wait=alive_ms > 0)
                if isinstance(outcome, Granted):
                    life_ms = ttl_ms
                return outcome
            finally:
                self.end_at(0 if self.is_given_up else clock.now() + life_ms / 1000)

    async def extend(self, ttl_ms: int) -> float | NotOurs:
        line, node = self.line, self._node
        if line is None or node is None or line.session.is_over:
            return NotOurs(None)
        connection = await line.session.connection()
        if ttl_ms > line.session.ttl_max_ms:
            raise Forbidden(
                f"the session of this lease allows a ttl of {line.session.ttl_max_ms / 1000:g} s "
                f"at most, not {ttl_ms / 1000:g} s; give the lock itself a longer ttl"
            )
        deadline = line.session.deadline(ttl_ms)
        if await connection.ask(wire.touch(line.path_of(node))) is None:
            return NotOurs(await _holder(line, connection))
        if self._node is None:  # Its end came meanwhile.
            return NotOurs(None)
        if not self.is_given_up:
            self._ends_at = max(self._ends_at, clock.now() + ttl_ms / 1000)
        return deadline

    async def release(self) -> Released:
        line = self.line
        if line is None:  # No need to wait for a try that is still connecting.
            return Released(False, None, self._was_deleted)
        async with self._turn:
            had_node, repeated = self.has_node, self._was_deleted
            removed = await self._delete()
            if removed or not had_node or line.session.is_over:
                return Released(removed, None, repeated)
            return Released(False, await _holder(line, await line.session.connection()), repeated)

    def join(self, line: Line) -> None:
        self.line = line
        line.places.add(self)

    def leave(self) -> None:
        """Nothing of it is on the server, or nothing more can be done about it."""
        if self.line is not None:
            self.line.places.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        self.line = self._node = self._timer = None
        self.is_in_doubt = False

    def end_at(self, instant: float) -> None:
        self._ends_at = instant
        self._look_in(instant - clock.now())

    def _look_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.line is not None:
            self._timer = asyncio.get_running_loop().call_later(
                seconds, lambda: self._requests.start(self._end_if_due())
            )

    async def _end_if_due(self) -> None:
        try:
            async with self._turn:
                if self._ends_at <= clock.now():
                    await self._delete()
        finally:
            left = self._ends_at - clock.now()
            self._look_in(left if left > 0 else _AGAIN_S)

    async def _try(self, line: Line, ttl_ms: int, *, may_wait: bool) -> Granted | Refused:
        connection = await line.session.connection()
        while not self.is_given_up:
            if self.is_in_doubt:
                await self._find(line, connection)
                continue
            if self._node is None and not may_wait:
                # It looks first. The nodes of many who only try would keep each other out.
                connection.ask(wire.SYNC)
                await line.read(connection)
                if line.nodes:
                    self.leave()
                    return _refused(line, -1)
            deadline = line.session.deadline(ttl_ms)
            czxid = await self._step(line, connection, ttl_ms)
            if (index := await self._index(line, connection)) is None:
                continue
            if index == 0 and czxid is not None:
                return Granted(names.value_of(self._token, czxid), czxid, deadline)
            if index > 0 and (refused := await self._stand_back(line, connection, index, may_wait)):
                return refused
            self._ahead = None
        raise NoAnswer("it was given up")

    async def _step(self, line: Line, connection: Connection, ttl_ms: int) -> int | None:
        """Bring *line* up to date; the fencing token, if a write has shown that our node stands."""
        if self._node is None:
            return await self._create(line, connection, ttl_ms)
        if self._ahead is not None:
            if line.is_old:
                await line.read(connection)
            return None
        touched = connection.ask(wire.touch(line.path_of(self._node)))
        if line.index(self._node) != 0:
            await line.read(connection)
        if reply := await touched:
            return reply.birth().czxid
        self._node = None
        return None

    async def _index(self, line: Line, connection: Connection) -> int | None:
        """How many are before it; None if it is not in the queue."""
        if self._node is None:
            return None
        if self._node.number > _NUMBER_MAX:
            await self._delete()
            await connection.ask(wire.delete(line.path))
            raise NoAnswer("the queue has used up its numbers, and must run empty first")
        if (index := line.index(self._node)) is None:
            self._node, self.is_in_doubt = None, True
        return index

    async def _stand_back(
        self, line: Line, connection: Connection, index: int, may_wait: bool
    ) -> Refused | None:
        """None if the one before it has gone meanwhile."""
        refused = _refused(line, index - 1)
        if not may_wait:
            await self._delete()
            return refused._replace(place=-1, waiters=refused.waiters - 1)
        self._ahead = line.nodes[index - 1]
        path = line.path_of(self._ahead)
        connection.watches[path] = functools.partial(self._hear, line, self._ahead)
        # A watch of its children, of which it has none: so its extensions wake nobody.
        if await connection.ask(wire.children(path, watch=True)):
            return refused
        connection.watches.pop(path, None)
        return None

    def _hear(self, line: Line, ahead: Node, is_gone: bool) -> None:
        if is_gone:
            line.drop(ahead)
        self._ahead = None
        self._poke(self._token)

    async def _create(self, line: Line, connection: Connection, ttl_ms: int) -> int | None:
        create = functools.partial(wire.create, is_private=bool(line.session.url.user))
        making = None if line.is_made else connection.ask(create(line.path, wire.CONTAINER))
        self._creates += 1
        self.stem = f"{self._token}|{ttl_ms}|{self._creates}|"
        self.is_in_doubt, self._was_deleted = True, False
        made = connection.ask(create(f"{line.path}/{self.stem}", wire.EPHEMERAL_SEQUENTIAL))
        try:
            await line.read(connection)
        finally:
            if made.done() and isinstance(made.exception(), Forbidden):
                self.is_in_doubt = False
        reply = await made
        self._node = node_of(reply.text().rpartition("/")[2]) if reply else None
        self.is_in_doubt = False
        line.is_made = reply is not None
        if reply:
            return reply.birth().czxid
        if making is not None and await making is None:  # The path of the URL may be missing.
            parts = line.path.split("/")
            for path in ("/".join(parts[:depth]) for depth in range(2, len(parts))):
                if not await connection.ask(wire.exists(path)):  # We may have no rights up there.
                    await connection.ask(create(path, wire.PERSISTENT))
        return None

    async def _find(self, line: Line, connection: Connection) -> None:
        # Behind a write, for what we sent by way of another server may not be committed yet.
        connection.ask(wire.touch(line.path))
        await line.read(connection)
        self._node = next((node for node in line.nodes if node.name.startswith(self.stem)), None)
        if self._creates and self._node is None and not self._was_deleted:
            line.session.may_have_strays = True
        self._ahead, self.is_in_doubt = None, False

    async def _delete(self) -> bool:
        """Whether its node was there."""
        line, was_there = self.line, False
        if line is not None and not line.session.is_over and (self._node or self.is_in_doubt):
            connection = await line.session.connection()
            if self.is_in_doubt:
                await self._find(line, connection)
            if node := self._node:
                self._node, self.is_in_doubt, self._was_deleted = None, True, True
                was_there = await connection.ask(wire.delete(line.path_of(node))) is not None
                line.drop(node)
        self.leave()
        return was_there


def _refused(line: Line, place: int) -> Refused:
    first = line.nodes[0]
    return Refused(first.value(), first.ttl_s, place, len(line.nodes) - 1)


async def _holder(line: Line, connection: Connection) -> str | None:
    await line.read(connection)
    return line.nodes[0].value() if line.nodes else None
