"""One subscriber per client: brings the messages that wake its waiters."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from ...._core import clock
from ...._core.backend import NoAnswer
from ...._core.tasks import stop
from .protocol import FAILURES, Held, Source, command, text, trouble

_log = logging.getLogger("aiodlock")

_PAUSE_MIN_S: Final = 0.05
_PAUSE_MAX_S: Final = 5.0
# After more cuts the pause does not grow: 0.2 s, and so 5 connections a second at most.
_CUTS_MAX: Final = 2
# So many messages at most are read in one turn of the loop: anybody may publish, and very many.
_IN_ONE_TURN: Final = 100
# And so many bytes of each, for it may be long: what it is about stands first.
_HEAD: Final = 1000


class Inbox:
    """A subscription that is kept while somebody needs it: made anew when it was lost.

    Without it waiting goes on by polling: nothing here is fatal to a waiter.
    """

    def __init__(
        self,
        source: Callable[[float], Awaitable[Source]],
        channel: str,
        *,
        request_timeout: float,
        on_message: Callable[[str], None],
        on_hear: Callable[[], None],
        on_deaf: Callable[[str], None],
        is_needed: Callable[[], bool],
    ) -> None:
        self.hears = False
        self.is_current = False  # There is a subscription, or one under way, that was not cut.
        self._source = source
        self._channel = channel
        self._request_timeout = request_timeout
        self._on_message = on_message
        self._on_hear = on_hear
        self._on_deaf = on_deaf
        self._is_needed = is_needed
        self._task: asyncio.Task[None] | None = None
        self._probe: asyncio.Task[None] | None = None
        self._pong: asyncio.Future[None] | None = None
        self._held: Held | None = None
        self._failures = 0
        self._is_closed = False

    def start(self) -> None:
        """Subscribe, if that is not done or under way."""
        if self._is_closed:
            return
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run(), name="aiodlock inbox")

    def doubt(self) -> None:
        """A message is missing: ask whether the server still hears us; one question at a time."""
        if self.hears and self._pong is None:
            loop = asyncio.get_running_loop()
            self._pong = loop.create_future()
            self._probe = loop.create_task(self._ask(self._pong), name="aiodlock inbox probe")

    async def cut(self) -> None:
        """Give this subscription up, for a new one: soon, for it did not fail."""
        self.is_current = False
        self._failures = min(self._failures, _CUTS_MAX)
        if self._held is not None:
            await self._held.cut()

    async def aclose(self) -> None:
        """Every task has ended; the connection is back in the pool."""
        self._is_closed = True
        await stop(self._probe, self._task)

    async def _run(self) -> None:
        """Until nobody needs it any more; pauses grow to `_PAUSE_MAX_S` while it cannot be had."""
        loop = asyncio.get_running_loop()
        while self._is_needed():
            if self._failures:
                await asyncio.sleep(
                    clock.growing(self._failures, first_s=_PAUSE_MIN_S, most_s=_PAUSE_MAX_S)
                )
            began_at = loop.time()
            was_fine, cause = await self._listen()
            # One that is cut again and again must not be had anew again and again.
            stood = was_fine and loop.time() - began_at > _PAUSE_MAX_S
            self._failures = 1 if stood else self._failures + 1
            if not was_fine:
                self._on_deaf(str(cause) or type(cause).__name__)

    async def _listen(self) -> tuple[bool, BaseException]:
        """One subscription to its end: did it stand, or did we cut it; and why is it over."""
        self.is_current = True
        try:
            async with asyncio.timeout(self._request_timeout):
                self._held = held = await Held.take(await self._source(self._request_timeout))
                if not self.is_current:
                    raise NoAnswer("it was cut before it stood")
                await held.send(command("SUBSCRIBE", self._channel))
                if isinstance(reply := await held.read(), Exception):
                    raise NoAnswer(str(trouble(reply, self._channel))) from reply
            self.hears = True
            self._on_hear()
            while True:
                for _ in range(_IN_ONE_TURN):
                    self._read(await held.read())
                await asyncio.sleep(0)
        except Exception as error:  # Something between us and the server may have lost the thread.
            return self.hears or not self.is_current, error
        finally:
            self.hears = self.is_current = False
            self._answer_doubt()  # Or the question would cut the next connection.
            if self._held is not None:
                held, self._held = self._held, None
                await held.give_back()

    def _read(self, reply: Any) -> None:
        is_message = isinstance(reply, list) and reply[0] in (b"message", "message")
        # Another client may have its invalidations sent here, by CLIENT TRACKING.
        if is_message and text(reply[1]) == self._channel:
            self._on_message(text(reply[2][:_HEAD]))
        else:
            self._answer_doubt()

    def _answer_doubt(self) -> None:
        pong = self._pong
        # The loop is closed where this task is destroyed after it.
        if pong is not None and not pong.done() and not pong.get_loop().is_closed():
            pong.set_result(None)

    async def _ask(self, pong: asyncio.Future[None]) -> None:
        try:
            async with asyncio.timeout(self._request_timeout):
                # One that was cut a moment ago: redis-py would connect it anew, behind our back.
                if self._held is not None and self._held.connection.is_connected:
                    await self._held.send(command("PING"))
                await pong
        except FAILURES:
            if self._held is not None and self._held.connection.is_connected:
                _log.warning("the inbox is deaf, though connected: subscribing again")
                await self._held.cut()
        finally:
            self._pong = None
