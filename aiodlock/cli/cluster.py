"""The cluster that a server given by its URL is a node of."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from redis.asyncio import Redis, RedisCluster
from redis.exceptions import ResponseError

from aiodlock import LockError, ServerUnreachable
from aiodlock._backends import is_redis_url
from aiodlock._backends.redis.compat import check_cluster_support
from aiodlock._backends.redis.connection.protocol import translate_error
from aiodlock.cli.errors import CommandError, ExitCode

REQUEST_TIMEOUT_S: Final = 2.0
"""What one request may take, or a connection."""


@asynccontextmanager
async def detect_cluster(url: str) -> AsyncIterator[RedisCluster | None]:
    """The cluster of the server at *url*, open for this block; None: it is in none.

    One command.

    Raises:
        ServerUnreachable, NotAllowedError: The server does not answer, or refuses the login.
        CommandError: It is in a cluster, for which this redis-py is too old.
    """
    if not is_redis_url(url):
        yield None
        return
    redis = Redis.from_url(
        url, socket_timeout=REQUEST_TIMEOUT_S, socket_connect_timeout=REQUEST_TIMEOUT_S
    )
    try:
        is_node = await _is_cluster_node(redis)
    finally:
        await redis.aclose()
    if not is_node:
        yield None
        return
    try:
        check_cluster_support()
    except RuntimeError as error:
        raise CommandError(str(error), ExitCode.SOFTWARE) from None
    cluster = RedisCluster.from_url(
        url, socket_timeout=REQUEST_TIMEOUT_S, socket_connect_timeout=REQUEST_TIMEOUT_S
    )
    try:
        yield cluster
    finally:
        await cluster.aclose()


async def _is_cluster_node(redis: Redis) -> bool:
    try:
        await redis.execute_command("CLUSTER", "SLOTS")  # type: ignore[no-untyped-call]
    except ResponseError:
        return False  # It is none, or we may not ask; who asks next is told what else is wrong.
    except Exception as error:
        translated = translate_error(error, "a lock")
        if isinstance(translated, LockError):
            raise translated from error
        raise ServerUnreachable(f"no answer: {translated}", name="a lock") from error
    return True
