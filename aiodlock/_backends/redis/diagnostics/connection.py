"""A connection to one server for `aiodlock doctor`: replies as they stand, bounds on everything."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final

from redis.asyncio import Redis
from redis.asyncio.client import Pipeline
from redis.exceptions import AuthenticationError, RedisError, ResponseError

from ...diagnostics import DiagnosticsConfig
from ..compat import NO_DRIVER_INFO_OPTIONS
from .facts import ServerFacts, format_server_error

PROBE_TIMEOUT_S: Final = 15.0
"""No question is asked after so long; the last one may take a request's time more."""


class ProbeConnection:
    """A connection to one server; refusals are noted in the facts, an end of it is raised.

    Raises:
        RedisError, OSError: The server does not answer, or no longer.
        ProbeTimeoutError: The time for this server is over.
    """

    def __init__(self, url: str, config: DiagnosticsConfig, facts: ServerFacts) -> None:
        self._url = url
        self.config = config
        self.facts = facts
        # One that subscribes is another's connection, as with a lock.
        self.redis, self.subscriber = self._create_clients()
        self.has_responded = False
        self._deadline = time.monotonic() + PROBE_TIMEOUT_S

    def check_deadline(self) -> None:
        """Go on only while there is time."""
        if time.monotonic() > self._deadline:
            raise ProbeTimeoutError

    def _create_clients(self, **credentials: None) -> tuple[Redis, Redis]:
        timeout_s = self.config.request_timeout
        return _create_probe_client(self._url, timeout_s, **credentials), _create_probe_client(
            self._url, timeout_s, **credentials
        )

    async def log_in(self) -> None:
        """Connect as a lock does, by a handshake of its own; raises what is refused.

        Where that is well, but the other handshake is not, no password is set: the one is borne
        with a password all the same, the other is not.
        """
        lock_redis = Redis.from_url(self._url)
        _set_timeouts(lock_redis, self.config.request_timeout)
        async with lock_redis:
            await _connect(lock_redis)
        try:
            await _connect(self.redis)
        except AuthenticationError:
            await self.aclose()
            self.redis, self.subscriber = self._create_clients(username=None, password=None)
            await _connect(self.redis)

    @contextlib.contextmanager
    def record_parse_errors(self, label: str) -> Iterator[None]:
        """Note under *label* an answer of a shape that no Redis gives."""
        try:
            yield
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            self.facts.unavailable[label] = f"unexpected response: {error}"

    async def execute(self, label: str, *command: str | int) -> Any:
        """The reply to *command*; None where it is refused, which is noted under *label*."""
        self.check_deadline()
        try:
            return await self.redis.execute_command(*command)  # type: ignore[no-untyped-call]
        except ResponseError as error:
            self.facts.unavailable[label] = format_server_error(error)
            return None

    async def execute_many(self, *commands: tuple[str | int, ...]) -> list[Any]:
        """The reply to each, or the error that it is, in one round trip."""
        self.check_deadline()
        async with self.redis.pipeline(transaction=False) as pipe:
            for command in commands:
                _queue_command(pipe, command)
            replies: list[Any] = await pipe.execute(raise_on_error=False)
        return replies

    async def aclose(self) -> None:
        """End both connections, whatever state they are in."""
        for redis in (self.redis, self.subscriber):
            with contextlib.suppress(RedisError, OSError):
                await redis.aclose()


class ProbeTimeoutError(Exception):
    """The server answers, but so slowly that there was no time for all."""


def _create_probe_client(url: str, request_timeout: float, **credentials: None) -> Redis:
    redis = Redis.from_url(url)
    _set_timeouts(redis, request_timeout)
    # Whatever the URL says: text that turns back into the same bytes.
    redis.connection_pool.connection_kwargs.update(
        decode_responses=True,
        encoding="utf-8",
        encoding_errors="surrogateescape",
        protocol=2,
        **NO_DRIVER_INFO_OPTIONS,
        **credentials,
    )
    # As the server says it: redis-py would make numbers of ids.
    redis.response_callbacks.clear()
    return redis


def _set_timeouts(redis: Redis, request_timeout: float) -> None:
    # Whatever the URL says.
    redis.connection_pool.connection_kwargs.update(
        socket_timeout=request_timeout, socket_connect_timeout=request_timeout
    )


async def _connect(redis: Redis) -> None:
    """Whatever is refused meanwhile is about the user, or the database."""
    pool = redis.connection_pool
    await pool.release(await pool.get_connection())  # type: ignore[no-untyped-call]


def _queue_command(pipe: Pipeline, command: tuple[str | int, ...]) -> None:
    pipe.execute_command(*command)
