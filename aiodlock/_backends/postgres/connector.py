"""Try several hosts and IP addresses, and use the first that accepts a connection."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from ..connecting import run_connect

_T = TypeVar("_T")


async def connect_to_any(
    targets: Sequence[_T], connect: Callable[[_T], Coroutine[Any, Any, Any]], spread_s: float
) -> tuple[_T, Any]:
    """Return the first target that accepts a connection, and that connection.

    The attempts run concurrently, but their start times are evenly spaced over `spread_s` seconds.
    If an attempt fails, the next attempt starts immediately. This function has no timeout, so the
    caller must apply one.

    Raises:
        ExceptionGroup: Every attempt failed. It has one error per target, in the same order.
    """
    attempts: dict[asyncio.Task[Any], _T] = {}
    pending: set[asyncio.Task[Any]] = set()
    try:
        while pending or len(attempts) < len(targets):
            delay_s = None
            if len(attempts) < len(targets):
                target, delay_s = targets[len(attempts)], spread_s / len(targets)
                attempt = asyncio.create_task(
                    run_connect(functools.partial(connect, target)), name="aiodlock connect"
                )
                attempts[attempt] = target
                pending.add(attempt)
            done, pending = await asyncio.wait(
                pending, timeout=delay_s, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                if not attempt.exception():
                    return attempts.pop(attempt), attempt.result()
        errors = [error for attempt in attempts if (error := attempt.exception())]
        raise BaseExceptionGroup("all connection attempts failed", errors)
    finally:
        for attempt in attempts:
            # This block also runs if the coroutine is garbage-collected before it finishes. By then
            # the event loop may be closed, and cancelling a task would raise RuntimeError.
            if not attempt.get_loop().is_closed():
                attempt.cancel()
                attempt.add_done_callback(_close_losing_connection)


def _close_losing_connection(attempt: asyncio.Task[Any]) -> None:
    if not attempt.cancelled() and not attempt.exception():
        attempt.result().terminate()


def _ignore_late_tls_reply(protocol: Any) -> Any:
    """Make `protocol` ignore a TLS reply that arrives after the connection attempt is cancelled.

    While connecting, asyncpg asks the server whether it supports TLS. In asyncpg versions before
    0.32, a reply that arrives after cancellation makes the event loop log an `InvalidStateError`.
    """
    if (reply := getattr(protocol, "on_data", None)) is not None:
        receive = protocol.data_received
        protocol.data_received = lambda data: None if reply.done() else receive(data)
    return protocol


class AsyncpgLoopProxy:
    """An event loop wrapper that makes asyncpg connect to a chosen IP address.

    It also prevents asyncio from logging spurious errors when a connection attempt is cancelled.
    """

    def __init__(self, ip: str | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._ip = ip

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        """Connect to the chosen IP address instead of resolving `host`.

        libpq has the `hostaddr` option for this, but asyncpg does not. The IP address cannot simply
        be put in the URL, because TLS verification and `.pgpass` need the host name.
        """
        if options.get("ssl"):
            options.setdefault("server_hostname", host)
        return await self._loop.create_connection(
            lambda: _ignore_late_tls_reply(factory()), self._ip or host, port, **options
        )

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future that never logs "Future exception was never retrieved".

        If a connection attempt is cancelled just before TLS negotiation, asyncpg leaves behind a
        future that nothing awaits. If that future failed, asyncio would log the message.
        """
        future = self._loop.create_future()
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future
