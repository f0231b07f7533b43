"""What goes over the wire, seen from outside: connections counted, writes noted, scripts named."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Mapping
from typing import Any, Self

import pytest
from redis.asyncio import Connection, ConnectionPool, Redis

from tests.support.internals import LuaScript, compute_sha1
from tests.support.proxy import ChaosProxy, FaultRule

INDEFINITE_DELAY_S = 60.0
"""Longer than any test: a stall of this length never ends while it runs."""


def original_script_sha(script: str) -> bytes:
    """The digest by which ``EVALSHA`` names a script of ours, as it stands in a request."""
    return compute_sha1(LuaScript(script).source).encode()


def stall_replies(proxy: ChaosProxy, script: str = "", n: int = 1) -> FaultRule:
    """The next *n* replies to *script* never come, nor what is behind them on that connection.

    This is how TCP loses a reply without closing: dropping one reply and passing the next, as
    ``drop_replies`` without ``close`` does, is no fault that a connection can have.
    """
    return proxy.delay_replies(
        INDEFINITE_DELAY_S, original_script_sha(script) if script else b"EVALSHA", n
    )


def drop_script_replies(proxy: ChaosProxy, script: str = "", n: int = 1) -> FaultRule:
    return proxy.drop_replies(n, original_script_sha(script) if script else b"EVALSHA", close=True)


class Stopwatch:
    """How long something took; as a context manager or read while it runs."""

    def __enter__(self) -> Self:
        self.started_at = time.monotonic()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.ended_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return getattr(self, "ended_at", time.monotonic()) - self.started_at


class RequestLog(Counter[str]):
    """Put in the place of ``proxy.requests``: also keeps the order and the times of arrival."""

    def __init__(self) -> None:
        self.entries: list[tuple[float, str]] = []
        super().__init__()

    def __setitem__(self, command: str, count: int) -> None:
        self.entries.append((time.monotonic(), command))
        super().__setitem__(command, count)

    def after_last(self, command: str) -> list[str]:
        commands = [name for _, name in self.entries]
        return commands[len(commands) - commands[::-1].index(command) :]


def log_requests(proxy: ChaosProxy) -> RequestLog:
    log = proxy.requests = RequestLog()
    return log


class ConnectionSpy:
    """What the connections of one pool do: redis-py's own, noted as they go by.

    Attributes:
        writes: What each call that writes to a socket carried, in order.
        connects: How many times a socket was opened, or tried to be.
        max_open: The largest number of connections that were open at once.
    """

    def __init__(self, connection_class: type[Connection] = Connection) -> None:
        self.writes: list[bytes] = []
        self.connects = 0
        self.max_open = 0
        self.connections: list[Connection] = []
        self._base = connection_class

    @property
    def open_count(self) -> int:
        return sum(connection.is_connected for connection in self.connections)

    @property
    def connection_class(self) -> type[Connection]:
        spy = self
        base: Any = self._base

        class SpiedConnection(base):  # type: ignore[misc]
            def __init__(self, **options: Any) -> None:
                super().__init__(**options)
                spy.connections.append(self)

            async def connect(self) -> None:
                spy.connects += not self.is_connected
                await super().connect()
                spy.max_open = max(spy.max_open, spy.open_count)

            async def send_packed_command(self, command: Any, check_health: bool = True) -> None:
                parts = [command] if isinstance(command, bytes) else list(command)
                spy.writes.append(b"".join(parts))
                await super().send_packed_command(parts, check_health)

        return SpiedConnection


def create_spied_client(url: str, spy: ConnectionSpy, **options: Any) -> Redis:
    """A client of redis-py on *url* whose connections *spy* sees; the caller closes it."""
    pool = ConnectionPool.from_url(url, connection_class=spy.connection_class, **options)
    return Redis.from_pool(pool)


async def run_concurrently(cases: Mapping[str, Awaitable[object]]) -> None:
    """Run them all in this loop at the same time, each to its end; a failure says whose it is."""
    results = await asyncio.gather(*cases.values(), return_exceptions=True)
    failures = []
    for case, result in zip(cases, results, strict=True):
        if isinstance(result, BaseException):
            result.add_note(f"in the case: {case}")
            failures.append(result)
    if failures:
        raise BaseExceptionGroup(f"{len(failures)} of {len(results)} cases failed", failures)


async def run_command(redis: Redis, *parts: str | bytes) -> Any:
    return await redis.execute_command(*parts)  # type: ignore[no-untyped-call]


async def find_connections(redis: Redis, name: str) -> list[dict[str, Any]]:
    return [client for client in await redis.client_list() if client.get("name") == name]


async def count_accepted_connections(redis: Redis) -> int:
    return int((await redis.info("stats"))["total_connections_received"])


async def count_command_calls(redis: Redis, command: str) -> int:
    stats = await redis.info("commandstats")
    return int(stats.get(f"cmdstat_{command}", {}).get("calls", 0))


def logged_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == "aiodlock" and record.levelno >= logging.WARNING
    ]
