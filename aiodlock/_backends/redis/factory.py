"""Redis and Valkey as the user names them: by URLs, or by clients of redis-py."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.sentinel import SentinelConnectionPool

from ..._core.backend import BackendFactory
from . import connect
from .backend import RedisBackend
from .connection.router import ConnectionRouter
from .quorum.backend import QuorumBackend

_LOOPBACK_ALIASES: Final = {"127.0.0.1": "localhost", "::1": "localhost"}


class RedisFactory(BackendFactory):
    """One server, or one cluster: the user's client of redis-py, his to close, or ours.

    Raises:
        TypeError, ValueError: Locks cannot be kept there.
    """

    def __init__(self, redis: object, *, client_factory: Callable[[], Redis] | None = None) -> None:
        self.redis: Redis | RedisCluster = connect.validate_client(redis)
        self._client_factory = client_factory  # None: the user's.
        self._is_inherited = False

    @property
    def address(self) -> str:
        if isinstance(self.redis, RedisCluster):
            return "a cluster"
        pool = self.redis.connection_pool
        if isinstance(pool, SentinelConnectionPool):
            sentinel = pool.sentinel_manager.sentinels[0].connection_pool.connection_kwargs
            return f"{pool.service_name} of the Sentinel {_format_address(sentinel)}"
        options: dict[str, Any] = pool.connection_kwargs
        if "server" in options:
            return f"memory {id(options['server']):x}"
        return _format_address(options)

    def create_backend(
        self, *, prefix: str, client_id: str, request_timeout: float
    ) -> RedisBackend:
        return RedisBackend(
            self.get_router_factory(request_timeout=request_timeout),
            prefix=prefix,
            client_id=client_id,
            request_timeout=request_timeout,
        )

    def get_router_factory(
        self, *, request_timeout: float
    ) -> Callable[[Callable[[], None]], ConnectionRouter]:
        """Makes the router, given what to call when a connection was lost."""
        if self._is_inherited:
            self.redis, self._is_inherited = connect.copy_with_new_pool(self.redis), False
        return connect.make_router_factory(self.redis, request_timeout=request_timeout)

    def reset(self) -> None:
        # The user's is the user's to replace.
        if self._client_factory is not None:
            self.redis = self._client_factory()

    def after_fork(self) -> object:
        parent_client = self.redis
        self._is_inherited = self._client_factory is None
        self.reset()
        return parent_client

    async def aclose(self) -> None:
        if self._client_factory is not None:
            redis, self.redis = self.redis, self._client_factory()
            await redis.aclose()


def from_url(url: str) -> RedisFactory:
    """A server with a client of our own."""
    client_factory = functools.partial(connect.create_client, url)
    return RedisFactory(client_factory(), client_factory=client_factory)


def _format_address(options: dict[str, Any]) -> str:
    """Where a connection with *options* goes."""
    if options.get("path"):
        return str(options["path"])
    host = str(options.get("host", "localhost"))
    return f"{_LOOPBACK_ALIASES.get(host, host)}:{options.get('port', 6379)}"


def validate_quorum_nodes(nodes: object) -> list[RedisFactory]:
    """*nodes* as servers, if they can be a quorum; warns of an even number of them."""
    usage = "LockClient.quorum takes at least 3 independent servers, as clients or URLs"
    if isinstance(nodes, str | bytes | Redis | RedisCluster) or not isinstance(nodes, Sequence):
        raise TypeError(f"{usage}, in a list; got a {type(nodes).__qualname__}")
    if len(nodes) < 3:
        raise ValueError(f"{usage}; got {len(nodes)}, which bear the loss of none")
    if any(isinstance(node, RedisCluster) for node in nodes):
        raise ValueError(
            f"{usage}; got a RedisCluster, whose nodes are one server to a quorum: its replicas "
            "can lose a lock that it has granted"
        )
    factories = [from_url(node) if isinstance(node, str) else RedisFactory(node) for node in nodes]
    addresses = [factory.address for factory in factories]
    duplicates = {address for address in addresses if addresses.count(address) > 1}
    if duplicates:
        raise ValueError(f"{usage}, each once; got {min(duplicates)} twice")
    if len(factories) % 2 == 0:
        warnings.warn(
            f"a quorum of {len(factories)} bears the loss of no more nodes than one of "
            f"{len(factories) - 1}",
            stacklevel=3,
        )
    return factories


class QuorumFactory(BackendFactory):
    """Leases on a majority of independent servers."""

    unsupported: Mapping[str, str] = {
        "semaphore": (
            "a semaphore is unsound over a quorum: each holder needs a majority of the nodes "
            "only, so that more than `permits` of them can have one; use one server"
        ),
        "ticket": "over a quorum no lease can be handed over, and none adopted; use one server",
        "once": "once() keeps results on one server, not over a quorum",
    }

    def __init__(self, node_factories: list[RedisFactory], *, fencing: bool) -> None:
        self._node_factories = node_factories
        self._fencing = fencing

    @property
    def address(self) -> str:
        return ", ".join(factory.address for factory in self._node_factories)

    def create_backend(
        self, *, prefix: str, client_id: str, request_timeout: float
    ) -> QuorumBackend:
        timeout = request_timeout
        return QuorumBackend(
            {
                factory.address: factory.get_router_factory(request_timeout=timeout)
                for factory in self._node_factories
            },
            fencing=self._fencing,
            prefix=prefix,
            client_id=client_id,
            request_timeout=request_timeout,
        )

    def reset(self) -> None:
        for factory in self._node_factories:
            factory.reset()

    def after_fork(self) -> object:
        return [factory.after_fork() for factory in self._node_factories]

    async def aclose(self) -> None:
        async with AsyncExitStack() as stack:  # Each is closed, whichever of them fails.
            for factory in self._node_factories:
                stack.push_async_callback(factory.aclose)
