"""The queue of one name, as one session saw it last.

How to think about it: a name is a container node. Each acquisition has an ephemeral node in it,
`<owner token>|<ttl in ms>|<try>|<number>`. The server gives the numbers, each larger than the last.
So nobody can come in ahead of us: an old list that has our node has all who may be before it. That
is why the tasks of a client share one list, and seldom need a new one.
"""

from __future__ import annotations

import bisect
import copy
import re
import time
from typing import Any, Final, NamedTuple

from ..._core import clock
from ..._core import tokens as names
from ..._core.backend import Holding, Queued, Standing
from . import protocol as wire
from .connection import Session
from .protocol import Connection, Reply

_NODE: Final = re.compile(r"(.+)\|([0-9]{1,10})\|[0-9]+\|(-?[0-9]{1,10})")
# For each node in it a list is good for so long: the work of listing does not grow with the queue.
_FRESH_S: Final = 0.001
_WAITERS_TOLD: Final = 1000
_LOOKS: Final = 5


class Node(NamedTuple):
    """Who holds or waits. The server does not tell how much of `ttl_s` is left."""

    number: int
    name: str
    token: str
    ttl_s: float

    def value(self, fencing_token: int = 0) -> str:
        """What stands for it; of a stranger's node, what he wrote."""
        value = names.value_of(self.token, fencing_token)
        return value if names.read_value(value) else self.token


def node_of(name: str) -> Node | None:
    """None if it is no node of a lock."""
    found = _NODE.fullmatch(name)
    # A counter that has run over gives negative numbers: they come last.
    return Node(int(found[3]) % 2**32, name, found[1], int(found[2]) / 1000) if found else None


class Line:
    """`nodes` begins with the holder; `places` are those of our acquisitions in it."""

    def __init__(self, session: Session, path: str) -> None:
        self.session = session
        self.path = path
        self.nodes: list[Node] = []
        self.places: set[Any] = set()
        self.is_made = False  # Whether its container is there, as far as we know.
        self.listed_at = 0.0
        self._reply: Reply | None = None

    @property
    def is_old(self) -> bool:
        return clock.now() > self.listed_at + len(self.nodes) * _FRESH_S

    def path_of(self, node: Node) -> str:
        return f"{self.path}/{node.name}"

    def index(self, node: Node) -> int | None:
        index = bisect.bisect_left(self.nodes, node)
        return index if self.nodes[index : index + 1] == [node] else None

    def drop(self, node: Node) -> None:
        """The server has said that it is gone."""
        if (index := self.index(node)) is not None:
            del self.nodes[index]

    async def read(self, connection: Connection) -> None:
        """List it anew, behind all that was asked until now."""
        reply = await connection.ask_last(wire.children(self.path))
        if reply is None:
            self.nodes = []
        elif reply is not self._reply:  # Of those who share it, the first reads it.
            known = {node.name: node for node in self.nodes}
            found = (known.get(name) or node_of(name) for name in copy.copy(reply).texts())
            self.nodes = sorted(filter(None, found))
        self._reply, self.listed_at = reply, clock.now()

    async def standing(self, *, tells_queue: bool) -> Standing:
        """Where each holder is gone before we can ask for its fencing token, without one."""
        connection = await self.session.connection()
        connection.ask(wire.SYNC)
        queue: list[Queued] = []
        birth = None
        for _ in range(_LOOKS):
            await self.read(connection)
            if not self.nodes:
                return Standing()
            if reply := await connection.ask(wire.exists(self.path_of(self.nodes[0]))):
                birth = reply.birth()
                break
        first, *waiting = self.nodes
        told = waiting[:_WAITERS_TOLD] if tells_queue else []
        for node, asked in [
            (node, connection.ask(wire.exists(self.path_of(node)))) for node in told
        ]:
            if reply := await asked:
                waited = max(0.0, time.time() - reply.birth().ctime_ms / 1000)
                queue.append(Queued(node.token, waited, node.ttl_s))
        fencing_token = birth.czxid if birth and first.value() != first.token else None
        holding = Holding(first.value(fencing_token or 0), first.ttl_s, fencing_token, None)
        return Standing((holding,), 1, tuple(queue), len(waiting), fencing_token)
