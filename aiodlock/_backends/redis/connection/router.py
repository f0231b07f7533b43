"""Over which connection the requests about a key go."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from redis.exceptions import AskError

from ...._core import clock
from ...._core.backend import TransientError
from ...._core.tasks import cancel_and_wait
from .multiplexer import Multiplexer
from .protocol import CLIENT_ERRORS, BorrowedConnection, ConnectionSource, make_timeout_error

# The longest pause before a connection is tried again: a last try of 0.1 s has room for it.
_MAX_RECONNECT_DELAY_S: Final = 0.05


class ConnectionRouter(Protocol):
    """Knows the primary of every key, and the connections to the primaries."""

    has_one_primary: bool
    """Whether all keys are on one server, so that a call may have those of several names."""

    def get_multiplexer(self, key: str) -> Multiplexer | None:
        """The connection that carries requests about *key*, if it is there now."""

    async def ensure_multiplexer(self, key: str, timeout: float) -> Multiplexer:
        """The same, made if need be; what goes wrong comes out as redis-py says it."""

    def get_node_name(self, key: str) -> str:
        """Which primary has *key*, as far as is known."""

    async def get_source(self, key: str) -> ConnectionSource:
        """Where a connection can be borrowed, now that the link of *key* is silent."""

    async def get_redirect_source(self, error: AskError) -> ConnectionSource:
        """Where a request that was answered with *error* (MOVED or ASK) belongs."""

    def invalidate(self, key: str) -> None:
        """Look for a new primary of *key*, because the current one says the cluster is down."""

    async def verify_primary(self, borrowed: BorrowedConnection) -> None:
        """Raise redis-py's `ConnectionError` if a borrowed connection's server was replaced."""

    async def get_pubsub_source(self, timeout: float) -> ConnectionSource:
        """Where the connection for messages comes from; asked anew after each loss.

        Where all keys are on one server, not before there is a connection for requests: if the
        address is moved between the two, nobody must listen at the old server, and ask the new one.
        """

    async def aclose(self) -> None:
        """Every task has ended, and every connection is given back."""


class PrimaryRouter:
    """One server, with its link: made anew when it was lost and one is needed, once for all."""

    has_one_primary = True

    def __init__(
        self, source: ConnectionSource, on_lost: Callable[[], None], request_timeout: float
    ) -> None:
        self._multiplexer: Multiplexer | None = None
        self._source = source
        self._request_timeout = request_timeout
        self._on_lost = on_lost
        self._connect_task: asyncio.Task[BaseException | None] | None = None
        self._failure_count = 0
        self._last_error: Exception | None = None  # What the last try to connect, or to ask, met.
        self._is_closed = False
        self._close_tasks: set[asyncio.Task[None]] = set()

    def get_multiplexer(self, key: str) -> Multiplexer | None:
        return self._multiplexer

    async def ensure_multiplexer(self, key: str, timeout: float) -> Multiplexer:
        if self._is_closed:
            raise TransientError("the client was closed meanwhile")
        if self._connect_task is None or self._connect_task.done():
            self._connect_task = asyncio.create_task(self._connect(), name="aiodlock connecting")
        connect_task = self._connect_task
        await asyncio.wait((connect_task,), timeout=timeout)
        if self._multiplexer is not None:
            return self._multiplexer
        if not connect_task.done() or connect_task.cancelled():
            raise make_timeout_error("connection", self._last_error)
        error = connect_task.result() or TransientError("the connection was lost at once")
        # Many raise the same one, and each would add to its traceback.
        raise error.with_traceback(None)

    def get_node_name(self, key: str) -> str:
        return ""

    async def get_source(self, key: str) -> ConnectionSource:
        return self._source

    async def get_redirect_source(self, error: AskError) -> ConnectionSource:
        raise TransientError(
            "this server is one node of a cluster: give LockClient a RedisCluster"
        ) from error

    def invalidate(self, key: str) -> None:
        """There is nothing to doubt."""

    async def verify_primary(self, borrowed: BorrowedConnection) -> None:
        """Do nothing: only the server itself can report that it was replaced."""

    async def get_pubsub_source(self, timeout: float) -> ConnectionSource:
        if self._multiplexer is None:
            await self.ensure_multiplexer("", timeout)
        return self._source

    async def aclose(self) -> None:
        self._is_closed = True
        await cancel_and_wait(self._connect_task)
        if self._multiplexer is not None:
            self._multiplexer.abort("closed")
        while self._close_tasks:
            await asyncio.wait(tuple(self._close_tasks))

    async def _connect(self) -> BaseException | None:
        """Never raises: several may wait for this, or nobody.

        Paced, for every waiter has a pace of its own: thousands would storm a server that comes up.
        """
        try:
            if self._failure_count:
                await asyncio.sleep(
                    clock.compute_backoff(
                        self._failure_count, initial_s=0.01, max_s=_MAX_RECONNECT_DELAY_S
                    )
                )
            borrowed = await self._borrow_connection()
        except (TransientError, *CLIENT_ERRORS) as error:
            self._failure_count += 1
            self._last_error = error
            return error
        self._last_error = None
        multiplexer = self._create_multiplexer(borrowed)
        if multiplexer.close_task is None:
            self._multiplexer = multiplexer
        return None

    def _create_multiplexer(self, borrowed: BorrowedConnection) -> Multiplexer:
        return Multiplexer(borrowed, self._request_timeout, self._on_multiplexer_lost)

    async def _borrow_connection(self) -> BorrowedConnection:
        """A connection, in `request_timeout`; the first try has a quarter of it.

        From 3.12 on, asyncio books a write to a transport that was lost under its descriptor. A
        new socket with that number then hears nothing; to give it up clears the books.
        """
        try:
            async with asyncio.timeout(self._request_timeout / 4):
                return await BorrowedConnection.borrow(self._source)
        except TimeoutError:
            async with asyncio.timeout(self._request_timeout * 3 / 4):
                return await BorrowedConnection.borrow(self._source)

    def _on_multiplexer_lost(self, multiplexer: Multiplexer) -> None:
        if self._multiplexer is multiplexer:
            self._multiplexer = None
        self._failure_count = 0 if multiplexer.has_replied else self._failure_count + 1
        self._last_error = multiplexer.fatal_error
        assert multiplexer.close_task is not None
        self._close_tasks.add(multiplexer.close_task)
        multiplexer.close_task.add_done_callback(self._close_tasks.discard)
        self._on_lost()
