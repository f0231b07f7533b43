"""Over which connection requests go on a cluster: one for each primary that holds a name."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

from redis.asyncio import Connection, RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import AskError, MovedError, RedisClusterException

from ...._core.backend import NoAnswer
from ...._core.tasks import stop
from .multiplexer import Link
from .protocol import FAILURES, REFUSALS, Held, Source, too_slow, words_of
from .router import Primary


class NodeSource:
    """The connections of one node, which a client of redis-py for clusters keeps."""

    def __init__(self, node: ClusterNode) -> None:
        self._node = node

    def get_available_connection(self) -> Connection:
        return self._node.acquire_connection()

    async def ensure_connection(self, connection: Connection) -> None:
        await connection.connect()  # type: ignore[no-untyped-call]

    async def release(self, connection: Connection) -> None:
        self._node.release(connection)


class Cluster:
    """Follows redis-py's map of slots, and has it drawn anew where it turned out to be wrong.

    Messages come by plain publish over any node: a sharded one would need a channel, and a
    subscription, in the slot of every name, where one inbox for each client is enough.
    """

    has_one_primary = False

    def __init__(
        self, cluster: RedisCluster, on_lost: Callable[[], None], *, request_timeout: float
    ) -> None:
        self._cluster = cluster
        self._on_lost = on_lost
        self._request_timeout = request_timeout
        self._primaries: dict[str, Primary] = {}  # Bound: one for each node ever seen.
        self._is_doubtful = True  # The map may be wrong; at first there is none.
        self._is_closed = False
        self._failed: str | None = None  # The node to be asked last.
        self._drawing: asyncio.Task[Exception | None] | None = None
        self._failure: Exception | None = None  # Of the last drawing; the next may have no time.

    def link(self, key: str) -> Link | None:
        # Even in doubt: where the map is wrong, the node says MOVED, or its link is lost.
        primary = self._primaries.get(self.node(key))
        return None if primary is None else primary.link(key)

    async def linked(self, key: str, within: float) -> Link:
        loop = asyncio.get_running_loop()
        end = loop.time() + within
        if self._is_doubtful:
            problem = await self._draw(within)
            is_refusal = problem is not None and not isinstance(problem, NoAnswer)
            if problem is not None and (is_refusal or self._known_node(key) is None):
                raise problem
        node = self._node_of(key)
        try:
            return await self._primary(node).linked(key, end - loop.time())
        except (NoAnswer, *FAILURES):
            self._doubt(node.name)
            raise

    def node(self, key: str) -> str:
        node = self._known_node(key)
        return "" if node is None else node.name

    async def source(self, key: str) -> Source:
        self._doubt(self.node(key))
        await self._draw(self._request_timeout)
        return NodeSource(self._node_of(key))

    async def redirect(self, error: AskError) -> Source:
        manager = self._cluster.nodes_manager
        if isinstance(error, MovedError):
            await manager.move_slot(error)
        node = self._cluster.get_node(host=error.host, port=error.port)
        if node is None:
            self._is_doubtful = True
            raise NoAnswer(f"the cluster sends us to {error.host}:{error.port}, an unknown node")
        return NodeSource(node)

    def doubt(self, key: str) -> None:
        # A partitioned primary keeps its connections and never learns where to redirect them.
        self._doubt(self.node(key))
        if not self._is_closed:
            self._start_drawing()

    async def confirm(self, held: Held) -> None:
        """Do nothing: a replaced node responds with MOVED or CLUSTERDOWN."""

    async def inbox_source(self, within: float) -> Source:
        primaries = self._cluster.get_primaries()
        if not primaries:
            raise NoAnswer("no node of the cluster is known yet")
        return NodeSource(self._cluster.get_random_primary_node())

    async def aclose(self) -> None:
        self._is_closed = True
        await stop(self._drawing)
        for primary in self._primaries.values():
            await primary.aclose()

    def _known_node(self, key: str) -> ClusterNode | None:
        try:
            return self._cluster.get_node_from_key(key)
        except RedisClusterException:
            return None

    def _node_of(self, key: str) -> ClusterNode:
        node = self._known_node(key)
        if node is None:
            self._is_doubtful = True
            raise NoAnswer(f"no node of the cluster has the slot of {key}")
        return node

    def _primary(self, node: ClusterNode) -> Primary:
        if self._is_closed:
            raise NoAnswer("the client was closed meanwhile")
        if node.name not in self._primaries:
            on_lost = functools.partial(self._lose, node.name)
            self._primaries[node.name] = Primary(NodeSource(node), on_lost, self._request_timeout)
        return self._primaries[node.name]

    def _doubt(self, node: str) -> None:
        """Perhaps *node* is no primary any more; it is not the one to ask."""
        self._is_doubtful, self._failed = True, node or None

    def _lose(self, node: str) -> None:
        """The connection to *node* was lost."""
        self._doubt(node)
        self._on_lost()

    def _start_drawing(self) -> asyncio.Task[Exception | None]:
        if self._drawing is None or self._drawing.done():
            self._drawing = asyncio.create_task(self._draw_once(), name="aiodlock cluster map")
        return self._drawing

    async def _draw(self, within: float) -> Exception | None:
        """Draw the map, once for all who ask at the same time: what went wrong?"""
        drawing = self._start_drawing()
        await asyncio.wait((drawing,), timeout=within)
        if not drawing.done() or drawing.cancelled():
            return too_slow("map of the cluster", self._failure)
        return drawing.result()

    async def _draw_once(self) -> Exception | None:
        """Never raises: several may wait for this, or nobody."""
        try:
            async with asyncio.timeout(self._request_timeout):
                await self._cluster.initialize()
                await self._cluster.nodes_manager.initialize(last_failed_node_name=self._failed)
        except Exception as error:  # Also what the user's credentials raise.
            self._failure = error
            return _root(error)
        self._is_doubtful, self._failure = False, None
        return None


def _root(error: Exception) -> Exception:
    """What redis-py wrapped, where that is the server's refusal; else a failure like any other."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, REFUSALS):
            return cause
        cause = cause.__cause__ or cause.__context__
    failure = NoAnswer(f"no map of the cluster: {words_of(error)}")
    failure.__cause__ = error
    return failure
