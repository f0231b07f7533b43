"""Find the server that accepts a connection, among several hosts and their addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

_T = TypeVar("_T")


async def connect_to_any(
    targets: Sequence[_T], connect: Callable[[_T], Coroutine[Any, Any, Any]], spread_s: float
) -> tuple[_T, Any]:
    """Return the first target that accepts a connection, and that connection.

    The attempts start in order within `spread_s` seconds, and a failure starts the next one early.
    The caller must apply a timeout.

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
                attempt = asyncio.create_task(connect(target), name="aiodlock connect")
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
            attempt.cancel()
            attempt.add_done_callback(_discard_connection)


def _discard_connection(attempt: asyncio.Task[Any]) -> None:
    if not attempt.cancelled() and not attempt.exception():
        attempt.result().terminate()


class AsyncpgLoop:
    """The running event loop, with two workarounds for asyncpg."""

    def __init__(self, ip: str | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._ip = ip

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        """Connect to the chosen IP address, like libpq's `hostaddr`, which asyncpg lacks.

        The URL keeps the host name, because TLS verification and `.pgpass` need it.
        """
        if options.get("ssl"):
            options.setdefault("server_hostname", host)
        return await self._loop.create_connection(factory, self._ip or host, port, **options)

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future that never logs "Future exception was never retrieved".

        asyncpg abandons a future when it is cancelled just before TLS negotiation.
        """
        future = self._loop.create_future()
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future
