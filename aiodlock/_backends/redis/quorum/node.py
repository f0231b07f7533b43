"""One of the independent servers of a quorum: asked once, spared while it does not answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from redis.exceptions import ResponseError

from ...._core import clock
from ...._core.backend import TransientError
from ...._core.errors import LockError, NotAllowedError, WrongLockTypeError
from ...._core.tasks import BackgroundTasks
from ..commands import noop
from ..connection.executor import ScriptExecutor
from ..connection.protocol import ScriptCall, translate_error
from ..connection.router import ConnectionRouter

# Who has been silent for so long is not asked more until it says something: a dead node must not
# collect requests. Bound: what is asked in this time, of each node.
_UNRESPONSIVE_AFTER_S: Final = 0.1
# Who failed is asked again after a pause, which doubles with each failure in a row.
_MIN_RETRY_DELAY_S: Final = 0.02
_MAX_RETRY_DELAY_S: Final = 1.0

# Is told the reply, or why there is none.
ReplyCallback: TypeAlias = Callable[["list[Any] | LockError | TransientError"], None]


class QuorumNode:
    """A server with the connection to it.

    Args:
        label: What people call it: its address.
        router_factory: Makes the router, given what to call when a connection was lost.
    """

    def __init__(
        self,
        label: str,
        router_factory: Callable[[Callable[[], None]], ConnectionRouter],
        background: BackgroundTasks,
        *,
        channel: str,
        request_timeout: float,
    ) -> None:
        self.label = label
        self._loop = asyncio.get_running_loop()
        self._background = background
        self._router = router_factory(noop)
        self._executor = ScriptExecutor(
            self._router,
            background,
            channel=channel,
            request_timeout=request_timeout,
            on_publish_denied=noop,  # Nobody is handed anything here.
            probe_once=True,  # One that is read-only or full is as good as dead.
        )
        # What is not answered yet, the oldest first: since when, and how it will be.
        self._pending: dict[int, tuple[float, asyncio.Future[Any]]] = {}
        self._last_request_id = 0
        self._last_reply_at = self._loop.time()
        self._failure_count = 0  # In a row.
        self._retry_at = 0.0
        self._last_error: LockError | TransientError = TransientError(
            "no reply yet"
        )  # The last one.

    @property
    def should_skip(self) -> bool:
        """Whether it is better not to ask now."""
        now = self._loop.time()
        if self._failure_count:
            return now < self._retry_at or bool(self._pending)  # One finds out for all.
        for requested_at, _ in self._pending.values():
            return now - max(requested_at, self._last_reply_at) > _UNRESPONSIVE_AFTER_S
        return False

    @property
    def skip_reason(self) -> LockError | TransientError:
        """Why it is not asked."""
        if isinstance(self._last_error, NotAllowedError):
            return self._last_error
        return TransientError(f"skipped ({self._last_error})")

    def request(
        self, call: ScriptCall, timeout: float, on_reply: ReplyCallback, *, retry: bool = False
    ) -> asyncio.Future[Any]:
        """Send *call*, and call *on_reply* once; what insists is sent again until it is answered.

        What is returned can be cancelled, unless it insists: then nothing more is sent for it.
        """
        self._last_request_id += 1
        request_id, now = self._last_request_id, self._loop.time()
        future = self._executor.try_submit(call, now + timeout)
        if future is None:
            future = self._execute_in_background(call, timeout, retry=retry)
            retry = False
        self._pending[request_id] = now, future
        deadline = now + timeout
        future.add_done_callback(
            partial(self._on_request_done, request_id, call, deadline, on_reply, retry)
        )
        return future

    async def aclose(self) -> None:
        """Everything is answered, each in its own time; the connection is given back."""
        while self._pending:
            await asyncio.wait([future for _, future in self._pending.values()])
        await self._router.aclose()

    def _execute_in_background(
        self, call: ScriptCall, timeout: float, *, retry: bool
    ) -> asyncio.Future[Any]:
        """With all that it takes: connecting, checking permissions."""
        coroutine = self._execute(call, timeout, retry=retry)
        return self._background.start(coroutine, f"request to {self.label} for", call.name)

    async def _execute(self, call: ScriptCall, timeout: float, *, retry: bool) -> object:
        try:
            return await self._executor.execute(call, timeout, retry=retry)
        except Exception as error:
            return error

    def _on_request_done(
        self,
        request_id: int,
        call: ScriptCall,
        deadline: float,
        on_reply: ReplyCallback,
        retry: bool,
        future: asyncio.Future[Any],
    ) -> None:
        requested_at, _ = self._pending.pop(request_id)
        if future.cancelled():
            on_reply(TransientError("the request was abandoned"))
            return
        reply = future.result()
        if isinstance(reply, Exception) and not isinstance(reply, LockError | TransientError):
            reply, cause = translate_error(reply, call.name), reply
            reply.__cause__ = cause
        timeout = deadline - self._loop.time()
        if retry and isinstance(reply, TransientError) and timeout > 0:
            retry_future = self._execute_in_background(call, timeout, retry=True)
            self._pending[request_id] = self._loop.time(), retry_future
            retry_future.add_done_callback(
                partial(self._on_request_done, request_id, call, deadline, on_reply, False)
            )
            return
        self._update_health(reply, requested_at)
        on_reply(reply)

    def _update_health(
        self, reply: list[Any] | LockError | TransientError, requested_at: float
    ) -> None:
        now = self._loop.time()
        # A key that is not a lock says nothing about the server.
        if isinstance(reply, list | WrongLockTypeError):
            self._last_reply_at = now
            self._failure_count, self._retry_at = 0, 0.0
            return
        if is_server_error(reply):
            self._last_reply_at = now
        elif reply.__cause__ is None and now - requested_at < _UNRESPONSIVE_AFTER_S:
            return  # It was given too little time.
        if now >= self._retry_at:  # Those that fail together are one failure.
            self._failure_count += 1
            delay = clock.compute_backoff(
                self._failure_count, initial_s=_MIN_RETRY_DELAY_S, max_s=_MAX_RETRY_DELAY_S
            )
            self._retry_at = now + delay
        self._last_error = reply


def is_server_error(error: LockError | TransientError) -> bool:
    """Whether the server itself said so: then what was asked was not done."""
    return isinstance(error.__cause__, ResponseError)
