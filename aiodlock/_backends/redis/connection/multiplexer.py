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

from ...._core.backend import NoAnswer
from ...._core.tasks import stop
from .protocol import Call, Held, Script, is_reply
from .transport import Streams, transport_of

# A timer that is later than this says that the loop stood still, not the server.
_STALL_S: Final = 0.05
_GRAIN_S: Final = 0.005
# So many requests are written before the loop's turn is over: the server begins while we go on. (Of
# 8 to 100, 32 gave the most cycles per second with 100 and with 1000 tasks.)
_BATCH: Final = 32
_NO_MORE: Final = object()


class Link(asyncio.Protocol):
    """One connection: few writes for many callers, replies in order.

    Bound: as many requests wait here as there are callers, plus what was abandoned within the
    last `request_timeout`: a connection that is silent for longer is given up.
    """

    def __init__(self, held: Held, request_timeout: float, on_lost: Callable[[Link], None]) -> None:
        self.number = held.number
        self.has_answered = False
        self.refusal: Exception | None = None  # What the server said that ended it.
        self.may_lock = False  # Its node was asked once whether we may do what locks need.
        self.is_suspect = False  # A request ran out of time, and nothing was heard since.
        self._held = held
        self._request_timeout = request_timeout
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._outstanding: deque[Call] = deque()
        self._unwritten: list[bytes] = []
        self._loading: set[Script] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        self._heard_at = self._loop.time()
        self._quiet_from = self._heard_at  # Since when a reply could have come.
        self._has_grace = True
        self.closing: asyncio.Task[None] | None = None
        self._is_full = False
        # Not imported by name, so that `check_internals` gets to report its absence.
        parser = redis_connection.BaseParser  # type: ignore[attr-defined]
        self._replies = hiredis.Reader(replyError=parser.parse_error, notEnoughData=_NO_MORE)
        self._transport = transport_of(held.connection) or Streams(held, self._hear, self.drop)
        if not isinstance(self._transport, Streams):
            self._protocol_before = self._transport.get_protocol()
            self._transport.set_protocol(self)

    def call(
        self, call: Call, ends_at: float, on_late: Callable[[Call], None]
    ) -> asyncio.Future[Any]:
        """Hand *call* over, without a pause; the future brings a reply, or an exception.

        If it may be repeated, *on_late* is called once when half of the time is over and the
        connection was silent since: it may find the answer elsewhere, and `settle` the call.
        """
        if call.reply is not None:
            call = call.again()
        call.reply = reply = self._loop.create_future()
        if self.closing is not None:
            call.settle(NoAnswer("the connection was lost"))
            return reply
        call.begun_at = now = self._loop.time()
        call.ends_at = call.late_at = ends_at
        if call.may_repeat:
            call.late_at, call.on_late = (now + ends_at) / 2, on_late
        call.sent(self.number)
        if self._timer is None or self._due_at > call.late_at:
            self._watch(call.late_at)
        self._queue(call, call.request(self.number))
        return reply

    def drop(self, cause: Exception | str) -> None:
        """Give the connection up; whoever waits for a reply learns that there is none."""
        if self.closing is not None:
            return
        if self._timer is not None:
            self._timer.cancel()
        for call in self._outstanding:
            call.settle(call.fallback or _lost(cause))
        self._outstanding.clear()
        self.closing = self._loop.create_task(self._close(), name="aiodlock closing")
        self._on_lost(self)

    def _queue(self, call: Call, packed: bytes) -> None:
        """Alone, it is written at once; among others with them, in this turn of the loop."""
        self._outstanding.append(call)
        self._unwritten.append(packed)
        unwritten = len(self._unwritten)
        if unwritten == _BATCH or len(self._outstanding) == 1:
            self._flush()
        elif unwritten == 1:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send what is unwritten: at once, but for a transport that is full."""
        if not self._unwritten or self._is_full or self.closing is not None:
            return
        if self._transport.is_closing():
            self.drop("the connection was closed")
            return
        if len(self._outstanding) <= len(self._unwritten):
            self._quiet_from = self._loop.time()
        packed = b"".join(self._unwritten)
        self._unwritten.clear()
        self._transport.write(packed)

    async def _close(self) -> None:
        if isinstance(self._transport, Streams):
            await stop(*self._transport.tasks)
        await self._held.give_back()

    # What the transport calls.

    def data_received(self, data: bytes) -> None:
        try:
            self._replies.feed(data)
            self._hear(iter(self._replies.gets, _NO_MORE))
        except Exception as error:
            self.drop(error)

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        # Whoever disconnects it by redis-py waits for that protocol to hear of the end.
        self._protocol_before.connection_lost(error)
        self.drop(error or "the server closed it")

    # Replies, and time.

    def _hear(self, replies: Iterable[Any]) -> None:
        self._heard_at = self._loop.time()
        self._has_grace = True
        self.is_suspect = False
        for reply in replies:
            if not self._outstanding:
                self.drop("the server sent a reply that nobody asked for")
                return
            call = self._outstanding.popleft()
            if call.has_text:
                self._loading.discard(call.script)
            if type(reply) is list and call.fits(reply):
                self.has_answered = True
            elif self._is_settled(call, reply):
                continue
            try:
                call.heard(self.number, reply)
            except Exception as error:
                call.settle(_lost(error))  # Nothing else would: it is not outstanding any more.
                raise
            call.settle(reply)

    def _is_settled(self, call: Call, reply: Any) -> bool:
        """Deal with what is no answer; False: it is an error for the caller."""
        if isinstance(reply, NoScriptError) and not call.has_text:
            # Never for a caller who left: an abandoned acquire must not arrive after its release.
            if call.is_waited_for:
                self._send_again(call)
            return True
        if isinstance(reply, Exception) and not _is_displaced(reply):
            return False
        # New credentials, or a new primary, come with a new connection only; and something between
        # us and the server may have lost the thread. What the calls behind it asked for may have
        # been done: they get no answer.
        lost = _lost(reply) if isinstance(reply, Exception) else call.misfit(reply)
        call.settle(lost)
        self.refusal = reply if isinstance(reply, Exception) else lost
        self.drop(self.refusal)
        return True

    def _send_again(self, call: Call) -> None:
        """With the text once per script; the rest go by its digest behind it."""
        call.has_text = call.script not in self._loading
        self._loading.add(call.script)
        self._queue(call, call.request(self.number, by_text=call.has_text))

    def _watch(self, at: float) -> None:
        """Let `_on_time` run at *at*: one timer for all requests."""
        if self._timer is not None:
            self._timer.cancel()
        # Kept by us: uvloop's timers do not tell, where they are due at once.
        self._due_at = at
        self._timer = self._loop.call_at(at, self._on_time)

    def _on_time(self) -> None:
        self._timer = None
        now = self._loop.time()
        is_late = now - self._due_at > _STALL_S
        if is_late and self._has_grace:
            # The loop stood still, not the server: replies may lie unread in the socket, and
            # requests unwritten. Once: a loop that is always late must time out as well.
            self._has_grace = False
            self._quiet_from = now
            self._watch(now + _STALL_S)
        else:
            self._has_grace = self._has_grace or not is_late
            self._judge(now)

    def _judge(self, now: float) -> None:
        """Answer who ran out of time; drop a connection that is silent."""
        if not self._outstanding:
            return
        for call in self._outstanding:
            if call.late_at <= now and call.is_waited_for:
                self._judge_late(call, now)
        silent_at = max(self._heard_at, self._quiet_from) + self._request_timeout
        if silent_at <= now:
            self.drop(f"no reply for {self._request_timeout:g} s")
        else:
            lates = (call.late_at for call in self._outstanding if call.is_waited_for)
            # Thousands of deadlines a moment apart are one look.
            self._watch(max(now + _GRAIN_S, min([silent_at, *lates])))

    def _judge_late(self, call: Call, now: float) -> None:
        is_silent = self._heard_at <= call.begun_at
        self.is_suspect = self.is_suspect or is_silent
        if call.ends_at <= now:
            call.settle(call.fallback or NoAnswer("no reply in time"))
            return
        call.late_at = call.ends_at
        if is_silent and call.on_late is not None:
            call.on_late(call)


def _is_displaced(reply: Exception) -> bool:
    """Whether *reply* says that this connection, or its server, is not the right one any more."""
    if isinstance(reply, AuthenticationError | ReadOnlyError) or not is_reply(reply):
        return True
    # What a demoted primary of a cluster says to a connection that may read from replicas.
    return "non local key" in str(reply)


def _lost(cause: Exception | str) -> NoAnswer:
    lost = NoAnswer(f"the connection was lost: {cause}")
    lost.__cause__ = cause if isinstance(cause, Exception) else None
    return lost
