"""Redis and Valkey as the user names them: by URLs, or by clients of redis-py."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.sentinel import SentinelConnectionPool

from ..._core.backend import Opener
from . import connect
from .backend import RedisStore
from .connection.router import Router
from .quorum.backend import QuorumStore

_LOCAL: Final = {"127.0.0.1": "localhost", "::1": "localhost"}


class Server(Opener):
    """One server, or one cluster: the user's client of redis-py, his to close, or ours.

    Raises:
        TypeError, ValueError: Locks cannot be kept there.
    """

    def __init__(self, redis: object, *, make: Callable[[], Redis] | None = None) -> None:
        self.redis: Redis | RedisCluster = connect.checked(redis)
        self._make = make  # None: the user's.
        self._is_inherited = False

    @property
    def address(self) -> str:
        if isinstance(self.redis, RedisCluster):
            return "a cluster"
        pool = self.redis.connection_pool
        if isinstance(pool, SentinelConnectionPool):
            sentinel = pool.sentinel_manager.sentinels[0].connection_pool.connection_kwargs
            return f"{pool.service_name} of the Sentinel {_place(sentinel)}"
        options: dict[str, Any] = pool.connection_kwargs
        if "server" in options:
            return f"memory {id(options['server']):x}"
        return _place(options)

    def open(self, *, prefix: str, client_id: str, request_timeout: float) -> RedisStore:
        return RedisStore(
            self.router(request_timeout=request_timeout),
            prefix=prefix,
            client_id=client_id,
            request_timeout=request_timeout,
        )

    def router(self, *, request_timeout: float) -> Callable[[Callable[[], None]], Router]:
        """Makes the router, given what to call when a connection was lost."""
        if self._is_inherited:
            self.redis, self._is_inherited = connect.with_new_pool(self.redis), False
        return connect.router(self.redis, request_timeout=request_timeout)

    def renew(self) -> None:
        # The user's is the user's to replace.
        if self._make is not None:
            self.redis = self._make()

    def inherit(self) -> object:
        parents = self.redis
        self._is_inherited = self._make is None
        self.renew()
        return parents

    async def aclose(self) -> None:
        if self._make is not None:
            redis, self.redis = self.redis, self._make()
            await redis.aclose()


def of_url(url: str) -> Server:
    """A server with a client of our own."""
    make = functools.partial(connect.of_url, url)
    return Server(make(), make=make)


def _place(options: dict[str, Any]) -> str:
    """Where a connection with *options* goes."""
    if options.get("path"):
        return str(options["path"])
    host = str(options.get("host", "localhost"))
    return f"{_LOCAL.get(host, host)}:{options.get('port', 6379)}"


def checked_nodes(nodes: object) -> list[Server]:
    """*nodes* as servers, if they can be a quorum; warns of an even number of them."""
    allowed = "LockClient.quorum takes at least 3 independent servers, as clients or URLs"
    if isinstance(nodes, str | bytes | Redis | RedisCluster) or not isinstance(nodes, Sequence):
        raise TypeError(f"{allowed}, in a list; got a {type(nodes).__qualname__}")
    if len(nodes) < 3:
        raise ValueError(f"{allowed}; got {len(nodes)}, which bear the loss of none")
    if any(isinstance(node, RedisCluster) for node in nodes):
        raise ValueError(
            f"{allowed}; got a RedisCluster, whose nodes are one server to a quorum: its replicas "
            "can lose a lock that it has granted"
        )
    servers = [of_url(node) if isinstance(node, str) else Server(node) for node in nodes]
    addresses = [server.address for server in servers]
    twice = {address for address in addresses if addresses.count(address) > 1}
    if twice:
        raise ValueError(f"{allowed}, each once; got {min(twice)} twice")
    if len(servers) % 2 == 0:
        warnings.warn(
            f"a quorum of {len(servers)} bears the loss of no more nodes than one of "
            f"{len(servers) - 1}",
            stacklevel=3,
        )
    return servers


class Quorum(Opener):
    """Leases on a majority of independent servers."""

    lacks: Mapping[str, str] = {
        "semaphore": (
            "a semaphore is unsound over a quorum: each holder needs a majority of the nodes "
            "only, so that more than `permits` of them can have one; use one server"
        ),
        "ticket": "over a quorum no lease can be handed over, and none adopted; use one server",
        "once": "once() keeps results on one server, not over a quorum",
    }

    def __init__(self, servers: list[Server], *, fencing: bool) -> None:
        self._servers = servers
        self._fencing = fencing

    @property
    def address(self) -> str:
        return ", ".join(server.address for server in self._servers)

    def open(self, *, prefix: str, client_id: str, request_timeout: float) -> QuorumStore:
        within = request_timeout
        return QuorumStore(
            {server.address: server.router(request_timeout=within) for server in self._servers},
            fencing=self._fencing,
            prefix=prefix,
            client_id=client_id,
            request_timeout=request_timeout,
        )

    def renew(self) -> None:
        for server in self._servers:
            server.renew()

    def inherit(self) -> object:
        return [server.inherit() for server in self._servers]

    async def aclose(self) -> None:
        async with AsyncExitStack() as stack:  # Each is closed, whichever of them fails.
            for server in self._servers:
                stack.push_async_callback(server.aclose)
