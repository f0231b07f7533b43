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
import itertools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from redis.exceptions import (
    AuthenticationError,
    NoScriptError,
    ReadOnlyError,
    ResponseError,
)

from ...._core import clock
from ...._core.store import NoAnswer
from .stream import stream_of
from .wire import FAILURES, Call, Held, Script, Source, words_of

# A timer that is later than this says that the loop stood still, not the server.
_STALL_S: Final = 0.05
_GRAIN_S: Final = 0.005
# The longest pause before a connection is tried again: a last try of 0.1 s has room for it.
_PACE_S: Final = 0.05
# So many requests are written before the loop's turn is over: the server begins while we go on. (Of
# 8 to 100, 32 gave the most cycles per second with 100 and with 1000 tasks.)
_BATCH: Final = 32


class Link:
    """One connection: few writes for many callers, replies in order.

    Bound: as many requests wait here as there are callers, plus what was abandoned within the
    last `request_timeout`: a connection that is silent for longer is given up.
    """

    def __init__(
        self, number: int, held: Held, *, request_timeout: float, on_lost: Callable[[Link], None]
    ) -> None:
        self.number = number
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
        self._stream = stream_of(held, self)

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
            self.flush()
        elif unwritten == 1:
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send what is unwritten: at once, but for a transport that is full."""
        if not self._unwritten or self._stream.is_full or self.closing is not None:
            return
        if self._stream.is_closed:
            self.drop("the connection was closed")
            return
        if len(self._outstanding) <= len(self._unwritten):
            self._quiet_from = self._loop.time()
        packed = b"".join(self._unwritten)
        self._unwritten.clear()
        self._stream.write(packed)

    async def _close(self) -> None:
        await self._stream.aclose()
        await self._held.give_back()

    # What the stream calls, beside `flush` and `drop`.

    def wake(self) -> None:
        self._heard_at = self._loop.time()
        self._has_grace = True
        self.is_suspect = False

    def hear(self, reply: Any) -> None:
        if self.closing is not None:
            return
        if not self._outstanding:
            self.drop("the server sent a reply that nobody asked for")
            return
        call = self._outstanding.popleft()
        if call.has_text:
            self._loading.discard(call.script)
        if type(reply) is list and call.fits(reply):
            self.has_answered = True
        elif self._is_settled(call, reply):
            return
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
        if call.has_text:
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
            self._watch(max(now + _GRAIN_S, min(itertools.chain(lates, (silent_at,)))))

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
    if isinstance(reply, AuthenticationError | ReadOnlyError):
        return True
    # What a demoted primary of a cluster says to a connection that may read from replicas.
    return isinstance(reply, ResponseError) and "non local key" in str(reply)


def _lost(cause: Exception | str) -> NoAnswer:
    lost = NoAnswer(f"the connection was lost: {cause}")
    lost.__cause__ = cause if isinstance(cause, Exception) else None
    return lost


class Multiplexer:
    """The link that carries requests now, made anew when it was lost and one is needed."""

    def __init__(
        self,
        source: Source,
        numbers: Iterator[int],
        *,
        request_timeout: float,
        on_lost: Callable[[], None],
    ) -> None:
        self.link: Link | None = None
        self._source = source
        self._request_timeout = request_timeout
        self._on_lost = on_lost
        self._numbers = numbers  # None is used twice.
        self._connecting: asyncio.Task[BaseException | None] | None = None
        self._failures = 0
        self._failure: Exception | None = None  # What the last try to connect, or to ask, met.
        self._is_closed = False
        self._closing: set[asyncio.Task[None]] = set()

    async def linked(self, within: float) -> Link:
        """The link, connected for all who ask at once.

        Raises:
            NoAnswer: Not within *within* seconds.
            RedisError, OSError: What redis-py said when it failed.
        """
        if self._is_closed:
            raise NoAnswer("the client was closed meanwhile")
        if self._connecting is None or self._connecting.done():
            self._connecting = asyncio.get_running_loop().create_task(
                self._connect(), name="aiodlock connecting"
            )
        connecting = self._connecting
        await asyncio.wait((connecting,), timeout=within)
        if self.link is not None:
            return self.link
        if not connecting.done() or connecting.cancelled():
            raise self._too_slow()
        error = connecting.result() or NoAnswer("the connection was lost at once")
        # Many raise the same one, and each would add to its traceback.
        raise error.with_traceback(None)

    async def aclose(self) -> None:
        """Every task has ended, and every connection is back in the pool."""
        self._is_closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait((self._connecting,))
            self._connecting = None
        if self.link is not None:
            self.link.drop("closed")
        while self._closing:
            await asyncio.wait(tuple(self._closing))

    async def _connect(self) -> BaseException | None:
        """Never raises: several may wait for this, or nobody.

        Paced, for every waiter has a pace of its own: thousands would storm a server that comes up.
        """
        try:
            if self._failures:
                await asyncio.sleep(clock.growing(self._failures, first_s=0.01, most_s=_PACE_S))
            held = await self._take()
        except (NoAnswer, *FAILURES) as error:
            self._failures += 1
            self._failure = error
            return error
        self._failure = None
        link = Link(
            next(self._numbers),
            held,
            request_timeout=self._request_timeout,
            on_lost=self._forget,
        )
        if link.closing is None:
            self.link = link
        return None

    def _too_slow(self) -> NoAnswer:
        """With what the try before this one met: who asks last has no time to meet it again."""
        if self._failure is None:
            return NoAnswer("no connection in time")
        slow = NoAnswer(f"no connection in time; before that: {words_of(self._failure)}")
        slow.__cause__ = (
            self._failure.origin if isinstance(self._failure, NoAnswer) else self._failure
        )
        return slow

    async def _take(self) -> Held:
        """A connection, in `request_timeout`; the first try has a quarter of it.

        From 3.12 on, asyncio books a write to a transport that was lost under its descriptor. A
        new socket with that number then hears nothing; to give it up clears the books.
        """
        try:
            async with asyncio.timeout(self._request_timeout / 4):
                return await Held.take(self._source)
        except TimeoutError:
            async with asyncio.timeout(self._request_timeout * 3 / 4):
                return await Held.take(self._source)

    def _forget(self, link: Link) -> None:
        if self.link is link:
            self.link = None
        self._failures = 0 if link.has_answered else self._failures + 1
        self._failure = link.refusal
        assert link.closing is not None
        self._closing.add(link.closing)
        link.closing.add_done_callback(self._closing.discard)
        self._on_lost()
