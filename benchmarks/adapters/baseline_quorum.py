"""Quorum baselines that write to every server at once and wait for a majority."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from aiodlock._backends.redis.connection.protocol import compute_sha1
from aiodlock._backends.redis.keys import build_channel_prefix, build_keys
from aiodlock._core.tokens import format_owner_token, generate_client_id

from .aiodlock import PREFIX
from .base import BaseAdapter, LockHandle, WorkerConfig
from .baseline import (
    COMPARE_AND_DELETE,
    RawConnection,
    RedisPyConnection,
    pack_command,
    read_script,
)

ReplyPredicate = Callable[[Any], bool]


class QuorumConnection:
    """A group of connections, one to each server."""

    def __init__(
        self, connections: Sequence[RawConnection | RedisPyConnection], *, wait_for_all: bool
    ) -> None:
        self._connections = connections
        self._required = len(connections) if wait_for_all else len(connections) // 2 + 1
        self._loop = asyncio.get_running_loop()

    def request(self, command: bytes, is_success: ReplyPredicate) -> asyncio.Future[bool]:
        """Send `command` to all servers. The future resolves as soon as the vote is decided."""
        future: asyncio.Future[bool] = self._loop.create_future()
        accepted, rejected, required = 0, 0, self._required

        def on_reply(reply: Any) -> None:
            nonlocal accepted, rejected
            if is_success(reply):
                accepted += 1
                if accepted == required and not future.done():
                    future.set_result(True)
            else:
                rejected += 1
                if rejected == len(self._connections) - required + 1 and not future.done():
                    future.set_result(False)

        for connection in self._connections:
            connection.request_with_callback(command, on_reply)
        return future

    def close(self) -> None:
        for connection in self._connections:
            connection.transport.close()


class QuorumBaseline(BaseAdapter):
    """Base class that handles connections, owner tokens and majority checks.

    Args:
        wait_for_all: Wait for every server. The fault scenarios should detect this as a slowdown.
        use_redis_py: Use redis-py connections. Supports only a single task.
    """

    def __init__(self, *, wait_for_all: bool = False, use_redis_py: bool = False) -> None:
        self._wait_for_all = wait_for_all
        self._connection_class: type[RawConnection | RedisPyConnection] = (
            RedisPyConnection if use_redis_py else RawConnection
        )

    async def _connect(self, config: WorkerConfig, *scripts: str) -> None:
        is_single_task = config.tasks == 1
        connections = [
            await self._connection_class.connect(port, write_immediately=is_single_task)
            for port in config.ports
        ]
        for connection in connections:
            for script in scripts:
                await connection.request(pack_command(("SCRIPT", "LOAD", script)))
        self._quorum = QuorumConnection(connections, wait_for_all=self._wait_for_all)
        self._holder = f"bench:{generate_client_id()}"
        self._count = 0

    def _next_token(self) -> str:
        self._count += 1
        return format_owner_token(self._holder, self._count)

    async def _require_majority(self, command: bytes, is_success: ReplyPredicate) -> None:
        if not await self._quorum.request(command, is_success):
            raise RuntimeError(f"No majority accepted {command!r}")

    async def aclose(self) -> None:
        self._quorum.close()


class MinimalQuorumBaseline(QuorumBaseline):
    """Acquires with SET NX PX and releases with a compare-and-delete script."""

    async def open(self, config: WorkerConfig) -> None:
        await self._connect(config, COMPARE_AND_DELETE)

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        digest, ttl_ms = compute_sha1(COMPARE_AND_DELETE), str(int(ttl_s * 1000))

        async def acquire() -> str:
            token = self._next_token()
            await self._require_majority(
                pack_command(("SET", name, token, "NX", "PX", ttl_ms)), _is_ok
            )
            return token

        async def release(token: str) -> None:
            await self._require_majority(
                pack_command(("EVALSHA", digest, "1", name, token)), _is_one
            )

        return LockHandle(acquire, release)


class ScriptQuorumBaseline(QuorumBaseline):
    """Calls aiodlock's scripts without queueing and without a second round."""

    async def open(self, config: WorkerConfig) -> None:
        acquire, release = read_script("acquire"), read_script("release")
        await self._connect(config, acquire, release)
        self._acquire_sha, self._release_sha = compute_sha1(acquire), compute_sha1(release)
        self._client_id = self._holder.partition(":")[2]

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        keys = build_keys(PREFIX, name)
        ttl_ms, channel_prefix = str(int(ttl_s * 1000)), build_channel_prefix(PREFIX)
        acquire_head = ("EVALSHA", self._acquire_sha, "4", *keys)
        release_head = ("EVALSHA", self._release_sha, "4", *keys)

        async def acquire() -> str:
            token = self._next_token()
            await self._require_majority(
                pack_command((*acquire_head, token, ttl_ms, "0", channel_prefix)),
                _is_script_success,
            )
            return token

        async def release(token: str) -> None:
            command = pack_command((*release_head, token, "0", channel_prefix, self._client_id))
            await self._require_majority(command, _is_script_success)

        return LockHandle(acquire, release)

    def get_storage_key(self, name: str) -> str:
        return build_keys(PREFIX, name).lock


def _is_ok(reply: Any) -> bool:
    return bool(reply == b"OK")


def _is_one(reply: Any) -> bool:
    return bool(reply == 1)


def _is_script_success(reply: Any) -> bool:
    return bool(reply[0] == 1)
