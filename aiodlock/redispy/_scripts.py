"""Runs Lua scripts on the user's redis-py client, and reports whether each call was retried."""

from __future__ import annotations

import hashlib
from importlib import resources
from typing import Any, Final, NamedTuple

from redis.asyncio import Connection, Redis, RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import (
    AskError,
    ClusterDownError,
    MovedError,
    NoScriptError,
    RedisClusterException,
    TryAgainError,
)
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError

from .._backends.redis.compat import get_connection
from .._backends.redis.connection.protocol import wrap_as_redis_error
from .._backends.redis.connection.sentinel import borrow_primary_connection, uses_sentinel

RedisClient = Redis | RedisCluster
RedisKey = str | bytes
CommandArg = str | bytes

CONNECTION_ERRORS: Final = (RedisConnectionError, RedisTimeoutError, OSError)
_CLUSTER_ROUTING_ERRORS: Final = (
    AskError,
    MovedError,
    ClusterDownError,
    TryAgainError,
    RedisClusterException,
)


class LuaScript:
    """A Lua script and its SHA-1 digest for `EVALSHA`."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.digest = hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def read_script_file(name: str) -> LuaScript:
    """Load the script `lua/<name>.lua`."""
    return LuaScript(resources.files(__package__).joinpath(f"lua/{name}.lua").read_text("utf-8"))


class ScriptReply(NamedTuple):
    """The value that a script returned, and whether the call was retried."""

    value: Any
    was_retried: bool
    """Whether an earlier attempt got no reply. That attempt may have taken effect."""


async def run_script(
    client: RedisClient, script: LuaScript, key: RedisKey, *arguments: CommandArg
) -> ScriptReply:
    """Run `script`, and retry it after a connection error.

    The client's retry policy applies, but at least one retry is always allowed.

    This function does the retrying itself, because redis-py does not report its retries and the
    caller needs to know about them. For example, if a retried release finds no lock, the first
    attempt may have released it.

    Raises:
        redis.RedisError, OSError: The same as for redis-py's own commands.
    """
    request = _ScriptRequest(client, script, key, arguments)
    retry = None if isinstance(client, RedisCluster) else client.get_retry()
    try:
        value = await (retry or Retry(NoBackoff(), 0)).call_with_retry(
            request.attempt, _ignore_failed_attempt
        )
    except CONNECTION_ERRORS:
        if request.attempt_count > 1:
            raise
        value = await request.attempt()
    return ScriptReply(value, request.send_count > 1)


async def _ignore_failed_attempt(_: Exception) -> None:
    """Do nothing. redis-py's `call_with_retry` requires a callback for failed attempts."""


class _ScriptRequest:
    """A script call that counts how many times it was sent."""

    def __init__(
        self,
        client: RedisClient,
        script: LuaScript,
        key: RedisKey,
        arguments: tuple[CommandArg, ...],
    ) -> None:
        self._client = client
        self._script = script
        self._args = ("1", key, *arguments)
        self._key = key
        self.attempt_count = 0
        self.send_count = 0

    async def attempt(self) -> Any:
        self.attempt_count += 1
        with wrap_as_redis_error():
            try:
                return await self._send("EVALSHA", self._script.digest)
            except NoScriptError:
                self.send_count -= 1  # The script did not run.
                # Send the script's text with EVAL. Loading it with SCRIPT LOAD would require an
                # additional ACL permission.
                return await self._send("EVAL", self._script.text)

    async def _send(self, command: str, script_or_digest: str) -> Any:
        client, args = self._client, (command, script_or_digest, *self._args)
        if isinstance(client, RedisCluster):
            return await self._send_to_cluster(client, args)
        if uses_sentinel(client):
            async with borrow_primary_connection(client) as connection:
                return await self._send_on_connection(client, connection, args)
        if client.single_connection_client:
            self.send_count += 1
            return await client.execute_command(*args)  # type: ignore[no-untyped-call]
        return await self._send_via_pool(client, args)

    async def _send_via_pool(self, client: Redis, args: tuple[CommandArg, ...]) -> Any:
        pool = client.connection_pool
        connection = await get_connection(pool)
        try:
            return await self._send_on_connection(client, connection, args)
        finally:
            await pool.release(connection)

    async def _send_on_connection(
        self, client: Redis, connection: Connection, args: tuple[CommandArg, ...]
    ) -> Any:
        self.send_count += 1
        await connection.send_command(*args)
        return await client.parse_response(connection, str(args[0]))

    async def _send_to_cluster(self, cluster: RedisCluster, args: tuple[CommandArg, ...]) -> Any:
        await cluster.initialize()
        self.send_count += 1
        # `cluster.execute_command` retries silently, which would hide from the caller that the
        # script may have run twice. Bypass it on the first attempt, and send the script directly to
        # the key's node. Use it on later attempts, because it can find the key's new node after a
        # failover.
        if self.attempt_count == 1:
            try:
                node = cluster.get_node_from_key(self._key)  # type: ignore[arg-type]
                assert node is not None
                return await node.execute_command(*args)
            except _CLUSTER_ROUTING_ERRORS:
                pass  # The script did not run, so it is safe to send it again below.
        return await cluster.execute_command(*args)
