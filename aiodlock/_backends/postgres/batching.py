"""One connection, for any number of calls and messages.

How to think about it: one request is under way at a time. The calls that come meanwhile wait, and
go together in the next one: one transaction, one wait for the disk. So calls arrive in order, and
a thousand tasks need no more connections than one.

A task of its own sends them, so no caller can cut a request off. A call whose caller has left is
not sent. Whatever goes wrong ends the connection and fails every call; the next one connects anew.
But a row that somebody keeps locked stops only the calls about its name: they queue again.
"""

from __future__ import annotations

import asyncio
import functools
import json
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final, Protocol

import asyncpg

from ..._core import clock
from ..._core.backend import NoAnswer
from ..._core.tasks import stop
from .commands import Call, Outcome
from .connection import Database, trouble

BATCH_MAX: Final = 100
# The comment makes the text differ between clients whose timeouts differ: see `_CANCEL_ABANDONED`.
_STATEMENT: Final = "CALL {schema}.aiodlock_v1($1, $2, $3, NULL) /* timeout {timeout_ms} ms */"
_CANCEL_ABANDONED: Final = """
SELECT pg_cancel_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND wait_event = 'SyncRep'
  AND query = $1 AND query_start < now() - $2::int * interval '1 ms'
"""
_TIMEOUT_MAX_MS: Final = 2**31 - 1
# A login takes several round trips, and the server starts a process for it.
_CONNECT_MIN_S: Final = 2.0


class Listener(Protocol):
    """Who is told of messages."""

    def wake(self, message: str) -> None:
        """One has come, from anybody who may connect; or a call of ours has sent one."""

    def miss(self) -> None:
        """Some may have been missed: we begin to listen, or the connection was lost."""


class Batches:
    """Sends calls. Bound: one waits for each task or lease that asks."""

    is_pooled = False
    """Whether each request may reach another process of the server: we cannot listen then."""
    wants_to_hear = False
    hears = False
    _connection: Any = None
    _fetch: Callable[[str, object, bool], Awaitable[str]]
    _warning: str | None = None
    _sender: asyncio.Task[None] | None = None

    def __init__(
        self, database: Database, listener: Listener, *, channel: str, request_timeout: float
    ) -> None:
        self._database = database
        self._listener = listener
        self._channel = channel
        self._request_timeout = request_timeout
        # Holders go first: a crowd that wants locks must not cost them their leases.
        self._of_holders: deque[Call] = deque()
        self._of_others: deque[Call] = deque()
        self._sent: list[Call] = []

    async def ask(self, calls: Sequence[Call], within: float) -> list[Outcome]:
        """What each comes to *within* so many seconds."""

        def give_up() -> None:
            for call in calls:
                call.end(NoAnswer(call.why_late))

        for call in calls:
            is_holder = call.verb not in ("acquire", "inspect") and not call.is_large
            (self._of_holders if is_holder else self._of_others).append(call)
        if self._sender is None or self._sender.done():
            self._sender = asyncio.create_task(self._send_all(), name="aiodlock request")
        timer = asyncio.get_running_loop().call_later(within, give_up)
        try:
            return [await call.answer for call in calls]
        finally:
            timer.cancel()
            for call in calls:
                call.answer.cancel()

    async def aclose(self) -> None:
        await stop(self._sender)
        self._drop(self._connection)
        await asyncio.sleep(0)  # The socket is closed in the next turn of the loop.

    async def _send_all(self) -> None:
        try:
            while self._of_holders or self._of_others:
                if self._connection is None:
                    async with asyncio.timeout(max(self._request_timeout, _CONNECT_MIN_S)):
                        await self._connect()
                async with asyncio.timeout(self._request_timeout):
                    if self.wants_to_hear and not (self.hears or self.is_pooled):
                        await self._listen()
                    await self._send_some()
        except BaseException as error:  # asyncpg has no one class for a connection that broke.
            self._drop(self._connection)
            for calls in (self._sent, self._of_holders, self._of_others):
                for call in calls:
                    call.end(trouble(error, call.name))
                calls.clear()
            if not isinstance(error, Exception):
                raise

    async def _send_some(self) -> None:
        batch = self._sent
        while len(batch) < BATCH_MAX and (waiting := self._of_holders or self._of_others):
            if not (call := waiting.popleft()).answer.done():
                batch.append(call)
                if call.is_large:
                    break
        if not batch:
            return
        batch.sort(key=attrgetter("key"))
        rows = [call.leave() for call in batch]
        try:
            reply = await self._execute(rows, skip_locked=False)
        except asyncpg.LockNotAvailableError:  # All was rolled back. Now skip the locked rows.
            reply = await self._execute(rows, skip_locked=True)
        *answers, results = json.loads(reply)
        for call, answer in zip(batch, answers, strict=True):
            if answer == ["blocked"]:
                call.come_back()
                (self._of_holders if call.verb == "extend" else self._of_others).append(call)
                continue
            call.hear(["kept", results[call.key]] if answer == ["kept"] else answer)
            if not self.hears and len(answer) > 2:
                for message in answer[2] or ():
                    self._listener.wake(message)
        batch.clear()

    async def _execute(self, rows: object, *, skip_locked: bool) -> str:
        self._warning = None
        reply = await self._fetch(self._database.schema, rows, skip_locked)
        # When the wait for a synchronous standby is cancelled, PostgreSQL reports success with only
        # a warning. Its text is translated and it has no code of its own, so any warning counts.
        if self._warning is not None:
            raise NoAnswer(f"the commit may not have reached the standby: {self._warning}")
        return reply

    def _record_warning(self, connection: object, message: Any) -> None:
        if connection is self._connection and message.severity_en == "WARNING":
            self._warning = message.message

    async def _connect(self) -> None:
        self._connection = connection = await self._database.connect()
        connection.add_termination_listener(self._drop)
        connection.add_log_listener(self._record_warning)
        await self._database.pin_schema(connection)
        self.is_pooled = not await self._database.keeps_session(connection)
        timeout_ms = min(clock.ttl_ms(self._request_timeout), _TIMEOUT_MAX_MS)
        statement = _STATEMENT.format(schema=self._database.schema, timeout_ms=timeout_ms)
        # A server process that waits for a standby does not notice that its client has left, so
        # each timeout would leak one. A session of our own can time out on the server too. Behind a
        # pooler that setting would affect other programs, so cancel the overdue calls instead.
        if self.is_pooled:
            with suppress(asyncpg.InsufficientPrivilegeError):
                await connection.execute(_CANCEL_ABANDONED, statement, timeout_ms)
            self._fetch = functools.partial(connection.fetchval, statement)
        else:
            await connection.execute(f"SET statement_timeout = {timeout_ms}")
            self._fetch = (await connection.prepare(statement, name=self._channel)).fetchval

    async def _listen(self) -> None:
        def receive(connection: object, _pid: int, _channel: str, message: str) -> None:
            if connection is self._connection and self.hears:
                self._listener.wake(message)

        await self._connection.add_listener(self._channel, receive)
        self.hears = True
        self._listener.miss()

    def _drop(self, connection: Any) -> None:
        if connection is self._connection:
            self._connection, self.hears = None, False
            if connection is not None:
                connection.terminate()
                self._listener.miss()
