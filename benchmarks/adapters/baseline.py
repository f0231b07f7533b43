"""Baselines that measure the minimum cost of a lock in asyncio, without a client library."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, cast

import hiredis
from redis.asyncio import Connection

from aiodlock._backends.redis.connection.protocol import LuaScript, compute_sha1
from aiodlock._backends.redis.keys import build_channel, build_channel_prefix, build_keys
from aiodlock._core.clock import compute_extension_delay, compute_waiter_ttl
from aiodlock._core.tokens import format_owner_token, generate_client_id

from .aiodlock import PREFIX
from .base import BaseAdapter, LockHandle, WorkerConfig

COMPARE_AND_DELETE: Final = (
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
)


def read_script(name: str) -> str:
    """Return the source of one of aiodlock's Lua scripts."""
    return LuaScript(name).source


ReplyCallback = Callable[[Any], None]


class RawConnection(asyncio.Protocol):
    """A minimal Redis connection that sends each loop iteration's requests in one write.

    Args:
        write_immediately: Send each request at once. Use this when there is only one task.
        on_push: If given, receives every incoming message. Use this for a subscriber.
    """

    def __init__(
        self, *, write_immediately: bool = False, on_push: ReplyCallback | None = None
    ) -> None:
        self._write_immediately = write_immediately
        self._on_push = on_push
        self._reader = hiredis.Reader()
        self._pending: deque[tuple[asyncio.Future[Any] | None, ReplyCallback | None]] = deque()
        self._unsent: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def connect(cls, port: int, **options: Any) -> RawConnection:
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(lambda: cls(**options), "127.0.0.1", port)
        return connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Cast, because uvloop's transports do not inherit from WriteTransport.
        self.transport = cast(asyncio.WriteTransport, transport)

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            if self._on_push is not None:
                self._on_push(reply)
                continue
            future, on_reply = self._pending.popleft()
            if on_reply is not None:
                on_reply(reply)
            if future is not None and not future.done():
                future.set_result(reply)

    def request(self, command: bytes, on_reply: ReplyCallback | None = None) -> asyncio.Future[Any]:
        """Send a packed command and return a future for its reply."""
        future = self._loop.create_future()
        self._pending.append((future, on_reply))
        self._send(command)
        return future

    def request_with_callback(self, command: bytes, on_reply: ReplyCallback) -> None:
        """Send a packed command and pass its reply to `on_reply`, without creating a future."""
        self._pending.append((None, on_reply))
        self._send(command)

    def _send(self, command: bytes) -> None:
        if self._write_immediately:
            self.transport.write(command)
            return
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(command)

    def _flush(self) -> None:
        self.transport.write(b"".join(self._unsent))
        self._unsent.clear()


class RedisPyConnection:
    """The `RawConnection` interface over a redis-py connection, for a single task.

    This is the baseline for cases in which aiodlock cannot take over the transport.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._pending: deque[tuple[asyncio.Future[Any] | None, ReplyCallback | None]] = deque()
        self._loop = asyncio.get_running_loop()
        self._reader_task = self._loop.create_task(self._read_replies())
        self.transport = self

    @classmethod
    async def connect(cls, port: int, **_options: Any) -> RedisPyConnection:
        connection = Connection(port=port, socket_timeout=None)
        await connection.connect()  # type: ignore[no-untyped-call]
        return cls(connection)

    def request(self, command: bytes, on_reply: ReplyCallback | None = None) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        self._pending.append((future, on_reply))
        self._send(command)
        return future

    def request_with_callback(self, command: bytes, on_reply: ReplyCallback) -> None:
        self._pending.append((None, on_reply))
        self._send(command)

    def _send(self, command: bytes) -> None:
        sending = self._connection.send_packed_command((command,), check_health=False)
        with contextlib.suppress(StopIteration):  # A single small write never suspends.
            sending.send(None)

    def close(self) -> None:
        self._reader_task.cancel()

    async def _read_replies(self) -> None:
        while True:
            reply = await self._connection.read_response(disable_decoding=True)
            future, on_reply = self._pending.popleft()
            if on_reply is not None:
                on_reply(reply)
            if future is not None:
                future.set_result(reply)


pack_command: Callable[[tuple[Any, ...]], bytes] = hiredis.pack_command


class MinimalBaseline(BaseAdapter):
    """Acquires with SET NX PX and releases with a compare-and-delete script."""

    async def open(self, config: WorkerConfig) -> None:
        self._connection = await RawConnection.connect(
            config.port, write_immediately=config.tasks == 1
        )
        await self._connection.request(pack_command(("SCRIPT", "LOAD", COMPARE_AND_DELETE)))
        self._client_id = generate_client_id()
        self._count = 0

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        connection, digest, ttl_ms = (
            self._connection,
            compute_sha1(COMPARE_AND_DELETE),
            str(int(ttl_s * 1000)),
        )

        async def acquire() -> str:
            self._count += 1
            token = format_owner_token(self._client_id, self._count)
            reply = await connection.request(pack_command(("SET", name, token, "NX", "PX", ttl_ms)))
            if reply != b"OK":
                raise RuntimeError(f"{name} is held: {reply!r}")
            return token

        async def release(token: str) -> None:
            reply = await connection.request(pack_command(("EVALSHA", digest, "1", name, token)))
            if reply != 1:
                raise RuntimeError(f"{name} was lost: {reply!r}")

        return LockHandle(acquire, release)

    async def aclose(self) -> None:
        self._connection.transport.close()


class ScriptBaseline:
    """Calls aiodlock's scripts with the same arguments, but without any failure handling.

    Waiters send no heartbeats, so a wait must not exceed the waiter TTL (6 seconds).
    """

    is_blocking = False

    def __init__(
        self, connection_class: type[RawConnection | RedisPyConnection] = RawConnection
    ) -> None:
        self._connection_class = connection_class

    async def open(self, config: WorkerConfig) -> None:
        self._loop = asyncio.get_running_loop()
        self._holder = f"bench:{generate_client_id()}"
        self._client_id = self._holder.partition(":")[2]
        self._count = 0
        self._waiters: dict[str, asyncio.Future[None]] = {}
        self._early_handoffs: set[str] = set()
        self._lost: set[str] = set()
        self._auto_extend = config.workload in ("held_leases", "client_memory")
        self._tasks: set[asyncio.Task[None]] = set()
        self._connection = await self._connection_class.connect(
            config.port, write_immediately=config.tasks == 1
        )
        self._subscriber: RawConnection | None = None
        for name in ("acquire", "release", "extend"):
            await self._connection.request(pack_command(("SCRIPT", "LOAD", read_script(name))))
        self._acquire_sha, self._release_sha = (
            compute_sha1(read_script("acquire")),
            compute_sha1(read_script("release")),
        )
        self._extend_sha = compute_sha1(read_script("extend"))
        if config.workload == "contended":
            self._subscriber = await RawConnection.connect(config.port, on_push=self._on_message)
            channel = build_channel(PREFIX, self._client_id)
            self._subscriber.transport.write(pack_command(("SUBSCRIBE", channel)))

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        connection, ttl_ms, channel_prefix = (
            self._connection,
            str(int(ttl_s * 1000)),
            build_channel_prefix(PREFIX),
        )
        waiter_ttl_ms = str(int(compute_waiter_ttl(ttl_s) * 1000))
        keys = build_keys(PREFIX, name)
        acquire_head = ("EVALSHA", self._acquire_sha, "4", *keys)
        release_head = ("EVALSHA", self._release_sha, "4", *keys)

        async def acquire() -> str:
            self._count += 1
            token = format_owner_token(self._holder, self._count)
            command = pack_command((*acquire_head, token, ttl_ms, waiter_ttl_ms, channel_prefix))
            reply = await connection.request(command)
            if reply[0] != 1:
                await self._wait_for_handoff(token)
                await connection.request(command)  # Confirms the hand-off and sets the full TTL.
            elif self._auto_extend:
                value = f"{token}/{reply[1]}"
                self._start_extension(self._extend_loop(keys.lock, token, value, ttl_ms, reply[2]))
            return token

        async def release(token: str) -> None:
            command = pack_command((*release_head, token, "0", channel_prefix, self._client_id))
            reply = await connection.request(command, self._on_released)
            if reply[0] != 1:
                raise RuntimeError(f"{name} was lost: {reply!r}")

        return LockHandle(acquire, release)

    def get_storage_key(self, name: str) -> str:
        return build_keys(PREFIX, name).lock

    def is_held(self, lease: Any) -> bool:
        return lease not in self._lost

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._connection.transport.close()
        if self._subscriber is not None:
            self._subscriber.transport.close()

    async def _wait_for_handoff(self, token: str) -> None:
        if token in self._early_handoffs:  # The hand-off arrived in the same read as the refusal.
            self._early_handoffs.discard(token)
            return
        handoff = self._waiters[token] = self._loop.create_future()
        await handoff

    def _on_released(self, reply: Any) -> None:
        if reply[0] == 1 and reply[1]:
            self._wake(reply[1])

    def _on_message(self, message: Any) -> None:
        if message[0] == b"message":
            self._wake(message[2])

    def _wake(self, value: bytes) -> None:
        token = value.partition(b"/")[0].decode()
        if token.split(":")[1] != self._client_id:
            return
        handoff = self._waiters.pop(token, None)
        if handoff is None:
            self._early_handoffs.add(token)
        elif not handoff.done():
            handoff.set_result(None)

    def _start_extension(self, extension: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(self._loop.create_task(extension))

    async def _extend_loop(
        self, key: str, token: str, value: str, ttl_ms: str, remaining_ms: int
    ) -> None:
        command = pack_command(("EVALSHA", self._extend_sha, "1", key, ttl_ms, value))
        while True:
            await asyncio.sleep(compute_extension_delay(remaining_ms / 1000, random.random()))
            reply = await self._connection.request(command)
            if reply[0] != 1:
                self._lost.add(token)
                return
            remaining_ms = reply[1]


class RedisPyScriptBaseline(ScriptBaseline):
    """`ScriptBaseline` over a redis-py connection."""

    def __init__(self) -> None:
        super().__init__(RedisPyConnection)
