"""Route requests in a Redis Cluster, using one shared connection for each primary."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable

from redis.asyncio import RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.exceptions import AskError, AuthenticationError, MovedError, RedisClusterException

from ...._core.errors import TransientError
from ...._core.tasks import cancel_and_wait, create_shared_task
from ..compat import copy_cluster_client, list_idle_connections
from .multiplexer import Multiplexer
from .protocol import (
    AUTH_ERRORS,
    CLIENT_ERRORS,
    ConnectionSource,
    Connector,
    RedisConnection,
    describe_error,
    has_tls_enabled,
    make_timeout_error,
)
from .router import PrimaryRouter


class ClusterRouter:
    """Routes each request to the cluster node that serves the hash slot of its key.

    The router uses redis-py's map of slots to nodes, and refreshes the map when it may be out of
    date. The map belongs to a private copy of the client, because redis-py loads it through the
    client's pools, which the application may have exhausted.
    """

    has_one_primary = False
    epoch = None

    def __init__(
        self,
        cluster: RedisCluster,
        on_lost: Callable[[], None],
        *,
        request_timeout: float,
        connect_timeout: float,
    ) -> None:
        self.connect_timeout = connect_timeout
        self._refresh_timeout = request_timeout
        self._users_cluster = cluster
        self._cluster = copy_cluster_client(cluster)
        self._connector = Connector(cluster)
        self.uses_tls = has_tls_enabled(cluster)
        self._on_lost = on_lost
        self._request_timeout = request_timeout
        # One router for each node that has been used, by node name. Entries are never removed.
        self._primaries: dict[str, PrimaryRouter] = {}
        # True if the slot map has not been loaded yet or may be out of date.
        self._needs_refresh = True
        self._is_closed = False
        # The node that failed most recently. When the slot map is refreshed, this node is asked
        # last.
        self._last_failed_node: str | None = None
        self._refresh_task: asyncio.Task[Exception | None] | None = None
        # The error from the last refresh of the slot map. It is included in the error message if
        # the next refresh times out.
        self._last_error: Exception | None = None

    @property
    def is_connecting(self) -> bool:
        is_refreshing = self._refresh_task is not None and not self._refresh_task.done()
        return is_refreshing or any(primary.is_connecting for primary in self._primaries.values())

    def get_multiplexer(self, key: str) -> Multiplexer | None:
        # An outdated slot map is safe to use. If it points to the wrong node, either that node
        # replies with a MOVED redirect or the connection fails.
        primary = self._primaries.get(self.get_node_name(key))
        return None if primary is None else primary.get_multiplexer(key)

    async def ensure_multiplexer(self, key: str, timeout: float) -> Multiplexer:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        if self._needs_refresh:
            # Refreshing the slot map can hang, for example if a firewall has dropped an idle
            # connection. If the old map has a node for this key, wait for only half of the timeout,
            # so that there is still time to try that node.
            error = await self._refresh_slots(timeout / 2 if self._find_node(key) else timeout)
            is_denied = error is not None and not isinstance(error, TransientError)
            if error is not None and (is_denied or self._find_node(key) is None):
                raise error
        node = self._get_node_or_raise(key)
        try:
            return await self._get_primary_router(node).ensure_multiplexer(
                key, deadline - loop.time()
            )
        except (TransientError, *CLIENT_ERRORS):
            self._mark_node_failed(node.name)
            raise

    def get_node_name(self, key: str) -> str:
        node = self._find_node(key)
        return "" if node is None else node.name

    async def get_connection_source(self, key: str) -> ConnectionSource:
        self._mark_node_failed(self.get_node_name(key))
        await self._refresh_slots(self._request_timeout / 4)
        return self._get_source(self._get_node_or_raise(key))

    async def list_primaries(self, timeout: float) -> dict[str, ConnectionSource]:
        if self._needs_refresh:
            error = await self._refresh_slots(timeout)
            if error is not None and not self._cluster.get_primaries():
                raise error
        return {node.name: self._get_source(node) for node in self._cluster.get_primaries()}

    async def get_redirect_source(self, error: AskError) -> ConnectionSource:
        manager = self._cluster.nodes_manager
        if isinstance(error, MovedError):
            await manager.move_slot(error)
        node = self._cluster.get_node(host=error.host, port=error.port)
        if node is None:
            self._needs_refresh = True
            raise TransientError(
                f"the cluster redirected the request to an unknown node ({error.host}:{error.port})"
            )
        return self._get_source(node)

    def report_node_failure(self, key: str) -> None:
        # Refresh the slot map now instead of waiting for a redirect. A primary that is cut off from
        # the rest of the cluster keeps its client connections open. It never learns that it was
        # replaced, so it never redirects its clients.
        self._mark_node_failed(self.get_node_name(key))
        if not self._is_closed:
            self._start_refresh()

    async def verify_primary(self, connection: RedisConnection) -> None:
        """Do nothing, because a former primary rejects requests with MOVED or CLUSTERDOWN."""

    async def get_pubsub_source(self, timeout: float, node_name: str = "") -> ConnectionSource:
        if node_name:
            if (node := self._cluster.get_node(node_name=node_name)) is None:
                raise TransientError(f"the node {node_name} has left the cluster")
            return self._get_source(node)
        primaries = self._cluster.get_primaries()
        if not primaries:
            raise TransientError("the client has not discovered any cluster primaries yet")
        return self._get_source(self._cluster.get_random_primary_node())

    async def aclose(self) -> None:
        self._is_closed = True
        await cancel_and_wait(self._refresh_task)
        for primary in self._primaries.values():
            await primary.aclose()
        await self._cluster.aclose()

    def _get_source(self, node: ClusterNode) -> ConnectionSource:
        return functools.partial(self._connector.open, (node.host, int(node.port)))

    def _find_node(self, key: str) -> ClusterNode | None:
        try:
            return self._cluster.get_node_from_key(key)
        except RedisClusterException:
            return None

    def _get_node_or_raise(self, key: str) -> ClusterNode:
        node = self._find_node(key)
        if node is None:
            self._needs_refresh = True
            raise TransientError(f"no cluster node serves the hash slot of {key}")
        return node

    def _get_primary_router(self, node: ClusterNode) -> PrimaryRouter:
        if self._is_closed:
            raise TransientError("the client was closed")
        if node.name not in self._primaries:
            on_lost = functools.partial(self._on_connection_lost, node.name)
            self._primaries[node.name] = PrimaryRouter(
                self._get_source(node),
                on_lost,
                self._request_timeout,
                self.connect_timeout,
                uses_tls=self.uses_tls,
            )
        return self._primaries[node.name]

    def _mark_node_failed(self, node: str) -> None:
        """Mark the slot map as stale, because `node` may no longer be a primary."""
        self._needs_refresh, self._last_failed_node = True, node or None

    def _on_connection_lost(self, node: str) -> None:
        self._mark_node_failed(node)
        self._on_lost()

    def _start_refresh(self) -> asyncio.Task[Exception | None]:
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = create_shared_task(
                self._fetch_slots(), name="aiodlock slot map refresh"
            )
        return self._refresh_task

    async def _refresh_slots(self, timeout: float) -> Exception | None:
        """Refresh the slot map, and return the error if that fails.

        If a refresh is already running, wait for it instead of starting another.
        """
        if self._is_closed:
            return TransientError("the client was closed")
        refresh_task = self._start_refresh()
        await asyncio.wait((refresh_task,), timeout=timeout)
        if not refresh_task.done() or refresh_task.cancelled():
            return make_timeout_error("cluster slot map", self._last_error)
        return refresh_task.result()

    async def _fetch_slots(self) -> Exception | None:
        """Load the slot map from the cluster, and return the error if that fails.

        This method runs as a background task whose result may never be read. The error is returned
        rather than raised, so that asyncio does not log "Task exception was never retrieved".
        """
        # The first load of the slot map opens two connections in sequence, so it gets twice the
        # connect timeout. Later refreshes get only the request timeout, so that an unresponsive
        # node does not delay the switch to a new primary. A slow network may need more time, so
        # each refresh that times out doubles the limit for the next one, up to the connect timeout.
        has_map = bool(self._cluster.get_primaries())
        try:
            async with asyncio.timeout(
                self._refresh_timeout if has_map else 2 * self.connect_timeout
            ):
                await self._load_slots_with_login_retry(has_map=has_map)
        except Exception as error:  # A user's credential provider can raise any exception.
            if isinstance(error, TimeoutError):
                longer_timeout = min(2 * self._refresh_timeout, self.connect_timeout)
                self._refresh_timeout = max(self._refresh_timeout, longer_timeout)
            self._last_error = error
            return _translate_slot_refresh_error(error)
        self._needs_refresh, self._last_error = False, None
        self._refresh_timeout = self._request_timeout
        return None

    async def _load_slots_with_login_retry(self, *, has_map: bool) -> None:
        try:
            await self._load_slots(has_map=has_map)
        except CLIENT_ERRORS as error:
            # A short-lived password from a credential provider may have expired just before it was
            # used. Try once more, which asks the provider for the password again.
            has_provider = self._cluster.get_connection_kwargs().get("credential_provider")
            cause = _translate_slot_refresh_error(error)
            if not has_provider or not isinstance(cause, AuthenticationError):
                raise
            await self._load_slots(has_map=has_map)

    async def _load_slots(self, *, has_map: bool) -> None:
        # A cluster client subscribes to a streaming credential provider when it first connects. If
        # the provider is used before that, it finds no subscriber and stops streaming for good.
        provider = self._users_cluster.get_connection_kwargs().get("credential_provider")
        if hasattr(provider, "on_next") and not self._users_cluster.get_nodes():
            await self._users_cluster.initialize()
        manager = self._cluster.nodes_manager
        for node in (*manager.startup_nodes.values(), *self._cluster.get_nodes()):
            for connection in list_idle_connections(node):
                self._connector.share_tls_context(connection)
        await self._cluster.initialize()
        if has_map or not self._cluster.get_primaries():
            await manager.initialize(last_failed_node_name=self._last_failed_node)


def _translate_slot_refresh_error(error: Exception) -> Exception:
    """Return the authentication or permission error that caused `error`, if there is one.

    Otherwise, return a `TransientError` that wraps `error`.
    """
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, AUTH_ERRORS):
            return cause
        cause = cause.__cause__ or cause.__context__
    failure = TransientError(f"cannot fetch the cluster slot map: {describe_error(error)}")
    failure.__cause__ = error
    return failure
