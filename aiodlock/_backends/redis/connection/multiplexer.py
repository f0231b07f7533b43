"""Many callers, one connection.

How to think about it: replies come in the order of the requests, so a link is a queue of callers
who wait. A caller hands its call over without a pause, and gets a future. If it leaves, its place
in the queue stays, and disturbs nobody. What one turn of the event loop asks leaves in few writes.

Time is judged for all at once, by one timer. A request that is late says little: the server may be
slow, or the loop stood still. A link on which nothing at all was heard for `request_timeout` is
dropped, and the next call makes a new one. Nobody can know then what was done: so every script may
be run again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import hiredis
from redis.asyncio import connection as redis_connection
from redis.exceptions import AuthenticationError, NoScriptError, ReadOnlyError

from ...._core.backend import TransientError
from ...._core.tasks import cancel_and_wait
from .protocol import BorrowedConnection, LuaScript, ScriptCall, is_error_reply
from .transport import StreamTransport, get_raw_transport

# A timer that is later than this says that the loop stood still, not the server.
_LOOP_STALL_S: Final = 0.05
_TIMER_RESOLUTION_S: Final = 0.005
# So many requests are written before the loop's turn is over: the server begins while we go on. (Of
# 8 to 100, 32 gave the most cycles per second with 100 and with 1000 tasks.)
_WRITE_BATCH_SIZE: Final = 32
_NOT_ENOUGH_DATA: Final = object()


class Multiplexer(asyncio.Protocol):
    """One connection: few writes for many callers, replies in order.

    Bound: as many requests wait here as there are callers, plus what was abandoned within the
    last `request_timeout`: a connection that is silent for longer is given up.
    """

    def __init__(
        self,
        borrowed: BorrowedConnection,
        request_timeout: float,
        on_lost: Callable[[Multiplexer], None],
    ) -> None:
        self.connection_id = borrowed.connection_id
        self.has_replied = False
        self.fatal_error: Exception | None = None  # What the server said that ended it.
        self.permissions_verified = (
            False  # Its node was asked once whether we may do what locks need.
        )
        self.is_suspect = False  # A request ran out of time, and nothing was heard since.
        self._borrowed = borrowed
        self._request_timeout = request_timeout
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._pending: deque[ScriptCall] = deque()
        self._write_buffer: list[bytes] = []
        self._loading_scripts: set[LuaScript] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = 0.0
        self._last_reply_at = self._loop.time()
        self._waiting_since = self._last_reply_at  # Since when a reply could have come.
        self._has_grace = True
        self.close_task: asyncio.Task[None] | None = None
        self._is_write_paused = False
        # Not imported by name, so that `check_internals` gets to report its absence.
        parser = redis_connection.BaseParser  # type: ignore[attr-defined]
        self._reader = hiredis.Reader(replyError=parser.parse_error, notEnoughData=_NOT_ENOUGH_DATA)
        self._transport = get_raw_transport(borrowed.connection) or StreamTransport(
            borrowed, self._on_replies, self.abort
        )
        if not isinstance(self._transport, StreamTransport):
            self._original_protocol = self._transport.get_protocol()
            self._transport.set_protocol(self)

    def submit(
        self, call: ScriptCall, deadline: float, on_overdue: Callable[[ScriptCall], None]
    ) -> asyncio.Future[Any]:
        """Hand *call* over, without a pause; the future brings a reply, or an exception.

        If it may be repeated, *on_overdue* is called once when half of the time is over and the
        connection was silent since: it may find the answer elsewhere, and `resolve` the call.
        """
        if call.future is not None:
            call = call.copy_for_retry()
        call.future = reply = self._loop.create_future()
        if self.close_task is not None:
            call.resolve(TransientError("the connection was lost"))
            return reply
        call.started_at = now = self._loop.time()
        call.deadline = call.overdue_at = deadline
        if call.can_hedge:
            call.overdue_at, call.on_overdue = (now + deadline) / 2, on_overdue
        call.on_sent(self.connection_id)
        if self._timer is None or self._timer_due_at > call.overdue_at:
            self._schedule_timer(call.overdue_at)
        self._enqueue(call, call.encode_request(self.connection_id))
        return reply

    def abort(self, cause: Exception | str) -> None:
        """Give the connection up; whoever waits for a reply learns that there is none."""
        if self.close_task is not None:
            return
        if self._timer is not None:
            self._timer.cancel()
        for call in self._pending:
            call.resolve(call.fallback or _make_connection_error(cause))
        self._pending.clear()
        self.close_task = self._loop.create_task(self._close(), name="aiodlock closing")
        self._on_lost(self)

    def _enqueue(self, call: ScriptCall, packed: bytes) -> None:
        """Alone, it is written at once; among others with them, in this turn of the loop."""
        self._pending.append(call)
        self._write_buffer.append(packed)
        buffered_count = len(self._write_buffer)
        if buffered_count == _WRITE_BATCH_SIZE or len(self._pending) == 1:
            self._flush()
        elif buffered_count == 1:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send what is unwritten: at once, but for a transport that is full."""
        if not self._write_buffer or self._is_write_paused or self.close_task is not None:
            return
        if self._transport.is_closing():
            self.abort("the connection was closed")
            return
        if len(self._pending) <= len(self._write_buffer):
            self._waiting_since = self._loop.time()
        packed = b"".join(self._write_buffer)
        self._write_buffer.clear()
        self._transport.write(packed)

    async def _close(self) -> None:
        if isinstance(self._transport, StreamTransport):
            await cancel_and_wait(*self._transport.tasks)
        await self._borrowed.release()

    # What the transport calls.

    def data_received(self, data: bytes) -> None:
        try:
            self._reader.feed(data)
            self._on_replies(iter(self._reader.gets, _NOT_ENOUGH_DATA))
        except Exception as error:
            self.abort(error)

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        # Whoever disconnects it by redis-py waits for that protocol to hear of the end.
        self._original_protocol.connection_lost(error)
        self.abort(error or "the server closed it")

    # Replies, and time.

    def _on_replies(self, replies: Iterable[Any]) -> None:
        self._last_reply_at = self._loop.time()
        self._has_grace = True
        self.is_suspect = False
        for reply in replies:
            if not self._pending:
                self.abort("the server sent a reply that nobody asked for")
                return
            call = self._pending.popleft()
            if call.uses_eval:
                self._loading_scripts.discard(call.script)
            if type(reply) is list and call.is_valid_reply(reply):
                self.has_replied = True
            elif self._handle_invalid_reply(call, reply):
                continue
            try:
                call.on_reply(self.connection_id, reply)
            except Exception as error:
                call.resolve(
                    _make_connection_error(error)
                )  # Nothing else would: it is not outstanding any more.
                raise
            call.resolve(reply)

    def _handle_invalid_reply(self, call: ScriptCall, reply: Any) -> bool:
        """Deal with what is no answer; False: it is an error for the caller."""
        if isinstance(reply, NoScriptError) and not call.uses_eval:
            # Never for a caller who left: an abandoned acquire must not arrive after its release.
            if call.is_awaited:
                self._resend_with_script(call)
            return True
        if isinstance(reply, Exception) and not _requires_reconnect(reply):
            return False
        # New credentials, or a new primary, come with a new connection only; and something between
        # us and the server may have lost the thread. What the calls behind it asked for may have
        # been done: they get no answer.
        connection_error = (
            _make_connection_error(reply)
            if isinstance(reply, Exception)
            else call.make_invalid_reply_error(reply)
        )
        call.resolve(connection_error)
        self.fatal_error = reply if isinstance(reply, Exception) else connection_error
        self.abort(self.fatal_error)
        return True

    def _resend_with_script(self, call: ScriptCall) -> None:
        """With the text once per script; the rest go by its digest behind it."""
        call.uses_eval = call.script not in self._loading_scripts
        self._loading_scripts.add(call.script)
        self._enqueue(call, call.encode_request(self.connection_id, use_eval=call.uses_eval))

    def _schedule_timer(self, when: float) -> None:
        """Let `_on_timer` run at *when*: one timer for all requests."""
        if self._timer is not None:
            self._timer.cancel()
        # Kept by us: uvloop's timers do not tell, where they are due at once.
        self._timer_due_at = when
        self._timer = self._loop.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now = self._loop.time()
        loop_stalled = now - self._timer_due_at > _LOOP_STALL_S
        if loop_stalled and self._has_grace:
            # The loop stood still, not the server: replies may lie unread in the socket, and
            # requests unwritten. Once: a loop that is always late must time out as well.
            self._has_grace = False
            self._waiting_since = now
            self._schedule_timer(now + _LOOP_STALL_S)
        else:
            self._has_grace = self._has_grace or not loop_stalled
            self._check_timeouts(now)

    def _check_timeouts(self, now: float) -> None:
        """Answer who ran out of time; drop a connection that is silent."""
        if not self._pending:
            return
        for call in self._pending:
            if call.overdue_at <= now and call.is_awaited:
                self._handle_overdue_call(call, now)
        unresponsive_at = max(self._last_reply_at, self._waiting_since) + self._request_timeout
        if unresponsive_at <= now:
            self.abort(f"no reply for {self._request_timeout:g} s")
        else:
            overdue_times = (call.overdue_at for call in self._pending if call.is_awaited)
            # Thousands of deadlines a moment apart are one look.
            self._schedule_timer(
                max(now + _TIMER_RESOLUTION_S, min([unresponsive_at, *overdue_times]))
            )

    def _handle_overdue_call(self, call: ScriptCall, now: float) -> None:
        is_unresponsive = self._last_reply_at <= call.started_at
        self.is_suspect = self.is_suspect or is_unresponsive
        if call.deadline <= now:
            call.resolve(call.fallback or TransientError("no reply in time"))
            return
        call.overdue_at = call.deadline
        if is_unresponsive and call.on_overdue is not None:
            call.on_overdue(call)


def _requires_reconnect(reply: Exception) -> bool:
    """Whether *reply* says that this connection, or its server, is not the right one any more."""
    if isinstance(reply, AuthenticationError | ReadOnlyError) or not is_error_reply(reply):
        return True
    # What a demoted primary of a cluster says to a connection that may read from replicas.
    return "non local key" in str(reply)


def _make_connection_error(cause: Exception | str) -> TransientError:
    connection_error = TransientError(f"the connection was lost: {cause}")
    connection_error.__cause__ = cause if isinstance(cause, Exception) else None
    return connection_error
