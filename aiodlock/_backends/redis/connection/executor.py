"""Gets a script call answered, over whichever connection can do it."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from typing import Any, Final

from redis.exceptions import (
    AskError,
    ClusterDownError,
    MovedError,
    NoScriptError,
    ResponseError,
    TryAgainError,
)

from ...._core.backend import NoAnswer
from ...._core.errors import LockError
from ...._core.tasks import Background
from .multiplexer import Link
from .protocol import FAILURES, Call, Held, Script, SimpleCall, anew, command, text, trouble
from .router import Router

_PAUSE_S: Final = 0.05
# Callers further back would time out before their turn.
_BORROWERS_MAX: Final = 100
_NOT_NEEDED: Final = NoAnswer("it is not needed any more")
# Sent as text: a server that lost its scripts needs it, and this user may be forbidden to send it.
_PROBE: Final = Script("probe", by_text=True)


class _Probe(SimpleCall):
    """Its reply has one item."""

    def fits(self, reply: list[Any]) -> bool:
        return len(reply) == 1


class Caller:
    """Sends calls over the link of their key; past it where it is silent, or sends us away.

    Args:
        asks_once: Whether it gives up asking what we may do at the first refusal.
    """

    def __init__(
        self,
        router: Router,
        background: Background,
        *,
        channel: str,
        request_timeout: float,
        on_mute: Callable[[str], None],
        asks_once: bool = False,
    ) -> None:
        self._router = router
        self._asks_once = asks_once
        self._request_timeout = request_timeout
        self._background = background
        self._channel = channel
        self._on_mute = on_mute
        self._loop = asyncio.get_running_loop()
        self._allowed: set[str] = set()
        self._probes: dict[str, asyncio.Task[object]] = {}
        self._heard: dict[str, NoAnswer] = {}  # By node: what its last probe met, last of all.
        # One borrowed connection at a time: the pool may have room for no more.
        self._borrowing = asyncio.Lock()
        self._borrowers = 0

    async def reply(
        self,
        call: Call,
        within: float,
        *,
        insists: bool = False,
        on_trouble: Callable[[NoAnswer], object] | None = None,
    ) -> Any:
        """What the script returned, from one try; from as many as there is time for, if it insists.

        Args:
            call: What is asked.
            within: Seconds.
            insists: Whether it tries again after a NoAnswer.
            on_trouble: Is then told of it.

        Raises:
            NoAnswer, NotAllowedError, NameTakenError: As a store does.
        """
        end = self._loop.time() + within
        while True:
            try:
                reply = await (self.begin(call, end) or self._begin_anyway(call, end))
                if isinstance(reply, Exception):
                    return await self._troubled(call, reply, end)
                return reply
            except NoAnswer as error:
                if not insists or self._loop.time() + _PAUSE_S >= end:
                    raise
                if on_trouble is not None:
                    on_trouble(error)
            await asyncio.sleep(_PAUSE_S)

    def begin(self, call: Call, end: float) -> asyncio.Future[Any] | None:
        """Send *call* now, without a pause; the future brings a reply, or an exception.

        None: its link cannot carry it now. `reply` finds out why, and does what is needed.
        """
        link = self._router.link(call.key)
        if link is None or link.is_suspect or (call.takes and not link.may_lock):
            return None
        return link.call(call, end, self._repeat)

    async def _begin_anyway(self, call: Call, end: float) -> Any:
        """The same, with all that it takes."""
        link = await self._linked(call, end)
        if call.takes and not link.may_lock:
            await self._probe(call, end)
            link = await self._linked(call, end)
            link.may_lock = True
        reply = await self._around(call, link, end) if link.is_suspect else None
        if reply is None:
            reply = await link.call(call, end, self._repeat)
        return reply

    async def _linked(self, call: Call, end: float) -> Link:
        within = end - self._loop.time()
        try:
            return self._router.link(call.key) or await self._router.linked(call.key, within)
        except FAILURES as error:  # A NoAnswer is fit to be raised as it is.
            raise trouble(error, call.name) from error

    async def _around(self, call: Call, link: Link, end: float) -> Any:
        """The reply from elsewhere, in half of the time; None: let the silent link try.

        It may only be slow, and there may be no room for another connection.
        """
        if not call.may_repeat or self._borrowers >= _BORROWERS_MAX:
            return None
        half = (self._loop.time() + end) / 2
        reply = await self._elsewhere(call, half, unless=lambda: not link.is_suspect)
        is_reply = not isinstance(reply, Exception) or isinstance(reply, ResponseError)
        return reply if is_reply else None

    async def _probe(self, call: Call, end: float) -> None:
        """Once for each node: may we do what locks need? Refused, it is asked again next time."""
        node = self._router.node(call.key)
        if node in self._allowed:
            return
        probe = self._probes.get(node)
        if probe is None:
            about = _Probe(_PROBE, call.name, [f"{call.key}:probe"], self._channel)
            self._heard[node] = NoAnswer("no reply in time")
            probe = self._background.start(self._rights(about, node), "asking what we may do")
            self._probes[node] = probe
            probe.add_done_callback(lambda _: self._probes.pop(node, None))
        await asyncio.wait((probe,), timeout=end - self._loop.time())
        if not probe.done() or probe.cancelled():
            # It goes on for longer than some of those who wait for it.
            raise anew(self._heard[node], call.name)
        problem = probe.result()
        if isinstance(problem, LockError | NoAnswer):
            raise anew(problem, call.name)
        if isinstance(problem, Exception):
            raise problem
        self._allowed.add(node)

    async def _rights(self, about: Call, node: str) -> Exception | None:
        """Why we may not do what locks need, for all who wait for it."""
        try:
            (refusal,) = await self.reply(
                about,
                self._request_timeout,
                insists=not self._asks_once,
                on_trouble=functools.partial(self._heard.__setitem__, node),
            )
        except Exception as error:
            return error
        if refusal:
            self._on_mute(text(refusal))
        return None

    def _repeat(self, call: Call) -> None:
        if self._borrowers < _BORROWERS_MAX:
            self._background.start(self._settle(call), "asking again about", call.name)

    async def _settle(self, call: Call) -> None:
        """Answer *call* from elsewhere, unless its own reply comes first."""
        reply = await self._elsewhere(call, call.ends_at, unless=lambda: not call.is_waited_for)
        if isinstance(reply, Exception):
            return
        if call.is_certain(reply):
            call.settle(reply)
        else:
            call.fallback = reply

    async def _elsewhere(
        self,
        call: Call,
        end: float,
        *,
        sent_on: AskError | None = None,
        unless: Callable[[], bool] = lambda: False,
    ) -> Any:
        """One try over a connection of its own: the reply, or why there is none.

        It goes to the primary of the key, or to where a node of a cluster has *sent* it *on*.
        """
        router = self._router
        self._borrowers += 1
        try:
            async with asyncio.timeout_at(end):
                source = await (router.redirect(sent_on) if sent_on else router.source(call.key))
            async with asyncio.timeout_at(end), self._borrowing:
                if unless():
                    return _NOT_NEEDED
                held = await Held.take(source)
                try:
                    # Again, with no pause before it is sent: the caller may have left meanwhile.
                    return _NOT_NEEDED if unless() else await _ask(call, held, sent_on, router)
                finally:
                    await held.give_back()
        except (NoAnswer, *FAILURES) as error:
            return error
        finally:
            self._borrowers -= 1

    async def _troubled(self, call: Call, reply: Exception, end: float) -> Any:
        """The reply from where *reply* sends us; else *reply* as the trouble that it is."""
        if isinstance(reply, AskError):
            answer = await self._elsewhere(call, end, sent_on=reply)
            if not isinstance(answer, Exception):
                return answer
            reply = answer
        if isinstance(reply, TryAgainError) and (smaller := call.with_one_key()) is not None:
            return await self.reply(smaller, end - self._loop.time())
        if isinstance(reply, NoAnswer):
            raise reply
        if isinstance(reply, ClusterDownError):
            self._router.doubt(call.key)
        raise trouble(reply, call.name) from reply


async def _ask(call: Call, held: Held, sent_on: AskError | None, router: Router) -> Any:
    """The reply over *held*. A node to which the slot is still moving wants ASKING first."""
    asking = command("ASKING") if sent_on and not isinstance(sent_on, MovedError) else b""

    async def exchange(*, by_text: bool) -> Any:
        await held.send(asking + call.request(held.number, by_text=by_text))
        if asking:
            await held.read()
        return await held.read()

    call.sent(held.number)
    reply = await exchange(by_text=False)
    if isinstance(reply, NoScriptError):
        reply = await exchange(by_text=True)
    if not isinstance(reply, Exception) and not (type(reply) is list and call.fits(reply)):
        return call.misfit(reply)
    await router.confirm(held)
    call.heard(held.number, reply)
    return reply
