"""Where the versions of redis-py that we allow differ."""

from __future__ import annotations

import inspect
from typing import Any, Final

import redis
from redis.asyncio import Redis, RedisCluster

_OPTIONS: Final = inspect.signature(Redis).parameters

# Options of a client that does not tell servers which library it is: one request fewer.
NAMELESS: Final[dict[str, Any]] = (
    {"driver_info": None}
    if "driver_info" in _OPTIONS
    else {"lib_name": None, "lib_version": None}  # before 7.2
)


def check_clusters() -> None:
    """Whether locks can be kept on a cluster.

    Raises:
        RuntimeError: redis-py is too old.
    """
    # The first that can be told which node has failed.
    if int(redis.__version__.split(".")[0]) < 8:
        raise RuntimeError(
            f"locks on a cluster need redis-py 8.0 or newer; this is {redis.__version__}"
        )


def check_replies(client: Redis | RedisCluster) -> None:
    """Whether what *client* itself reads are the replies to its requests.

    In RESP3 another user can have something pushed to it, by CLIENT TRACKING. To look at the shape
    of a reply would not do: behind a push, each request gets the reply to the one before it.

    Raises:
        ValueError: redis-py is too old to tell a push from a reply.
    """
    is_old = redis.__version__.startswith(("5.", "6.0.", "6.1."))
    if is_old and str(client.get_connection_kwargs().get("protocol")) == "3":
        raise ValueError(
            f"a client with protocol=3 needs redis-py 6.2 or newer: {redis.__version__} takes what "
            "the server pushes for a reply; upgrade, or use a client with protocol=2"
        )
