"""Handle differences between redis-py versions, and check the internals that aiodlock uses."""

from __future__ import annotations

import inspect
import pkgutil
from typing import Any, Final

import redis
from redis.asyncio import Connection, ConnectionPool, Redis, RedisCluster
from redis.credentials import CredentialProvider

_CLIENT_PARAMETERS: Final = inspect.signature(Redis).parameters

# redis-py's default for `socket_connect_timeout`. Before redis-py 8, the default is None.
REDIS_PY_CONNECT_TIMEOUT_S: Final = _CLIENT_PARAMETERS["socket_connect_timeout"].default

# These client options stop redis-py from sending CLIENT SETINFO, which saves a request on each new
# connection.
NO_DRIVER_INFO_OPTIONS: Final[dict[str, Any]] = (
    {"driver_info": None}
    if "driver_info" in _CLIENT_PARAMETERS
    else {"lib_name": None, "lib_version": None}  # Before redis-py 7.2.
)

# Async and streaming credential providers require redis-py 5.3 or later.
HAS_ASYNC_CREDENTIALS: Final = hasattr(CredentialProvider, "get_credentials_async")

# In redis-py 5.2, `ConnectionPool.get_connection` requires a command name, but ignores it. Later
# versions issue a warning if one is passed.
_GET_CONNECTION_ARGS: Final = ("_",) if redis.__version__.startswith("5.2.") else ()

# aiodlock depends on these undocumented parts of redis-py, which a minor release could remove.
# `Connection._writer` is not listed because it is optional: if it is missing,
# connection/transport.py uses redis-py's public methods instead.
INTERNALS: Final = (
    "redis.asyncio:ConnectionPool.get_available_connection",
    "redis.asyncio:ConnectionPool.ensure_connection",
    "redis.asyncio.connection:BaseParser.parse_error",
    "redis.client:NEVER_DECODE",
    *(["redis.asyncio:Connection.set_re_auth_token"] if HAS_ASYNC_CREDENTIALS else []),
)
CLUSTER_INTERNALS: Final = (
    "redis.asyncio.cluster:ClusterNode.acquire_connection",
    "redis.asyncio.cluster:ClusterNode.release",
    "redis.asyncio.cluster:NodesManager.remap_host_port",
)


def check_redis_py_internals(names: tuple[str, ...] = INTERNALS, oldest: str = "5.2") -> None:
    """Check that the installed redis-py has every undocumented attribute listed in `names`.

    Raises:
        RuntimeError: An attribute is missing. The error message recommends installing redis-py
            version `oldest` or later.
    """
    for name in names:
        try:
            pkgutil.resolve_name(name)
        except (AttributeError, ImportError):
            raise RuntimeError(
                f"redis-py {redis.__version__} is not supported: aiodlock needs "
                f"{name.replace(':', '.')}, which this version does not have. "
                "Install a different version of redis-py: "
                f"pip install 'redis>={oldest},<9,!={redis.__version__}'"
            ) from None


def check_cluster_support() -> None:
    """Check that the installed redis-py supports locks on a cluster.

    Raises:
        RuntimeError: redis-py is too old, or lacks an undocumented attribute that aiodlock uses.
    """
    # Cluster support is tested only with redis-py 8.
    if int(redis.__version__.split(".")[0]) < 8:
        raise RuntimeError(
            f"Redis Cluster requires redis-py 8.0 or newer, found {redis.__version__}. "
            "Upgrade it: pip install 'redis>=8,<9'"
        )
    check_redis_py_internals(INTERNALS + CLUSTER_INTERNALS, oldest="8")


async def get_connection(pool: ConnectionPool) -> Connection:
    """Take a connection from `pool` and connect it. The caller must release it to the pool."""
    connection: Connection = await pool.get_connection(*_GET_CONNECTION_ARGS)  # type: ignore[no-untyped-call]
    return connection


def list_idle_connections(pool: object) -> list[Any]:
    """Return the idle connections of a redis-py pool or cluster node.

    This reads private attributes of redis-py, and returns an empty list if they do not exist.
    """
    return [*getattr(pool, "_available_connections", ()), *getattr(pool, "_free", ())]


def prefer_open_connections(pool: object) -> None:
    """Make `pool` return its open connections before its closed ones.

    A pool normally returns the connection that was released last, even if that one is closed.
    """
    getattr(pool, "_available_connections", []).sort(key=lambda each: each.is_connected)


def check_resp3_support(client: Redis | RedisCluster) -> None:
    """Check that `client` can distinguish RESP3 push messages from replies.

    Another client can use CLIENT TRACKING to make Redis send push messages to this client. If
    redis-py mistook a push message for a reply, every later request would get the reply to the
    request before it. Those replies could look valid, so the error could go unnoticed.

    Raises:
        ValueError: The client uses RESP3, and redis-py is older than 6.2.
    """
    is_old = redis.__version__.startswith(("5.", "6.0.", "6.1."))
    if is_old and str(client.get_connection_kwargs().get("protocol")) == "3":
        raise ValueError(
            f"protocol=3 requires redis-py 6.2 or newer, because version {redis.__version__} "
            "mistakes push messages for replies; upgrade redis-py or use protocol=2"
        )
