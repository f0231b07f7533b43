"""Follows a streamed response, and frees its generator if the response ends early.

AnyIO leaves the stream's cancellation in a reference cycle. Through its traceback, the generator
would keep its locks until the next full garbage collection.

This module only drops references, because the application may have kept the generator for a client
that reconnects. It does so after the dependencies have exited, because the generator's cleanup may
need a connection or a row that one of them holds.
"""

import asyncio
import sys
import traceback

from starlette.types import Message, Send

from ..._core.holding.controller import on_block_entered
from .source import StreamSource, find_stream_source


class Stream:
    """The response that passes through one middleware. Create it in the task of the request.

    Attributes:
        unfinished_status: The status of a response that has started but not ended, or else None.
    """

    def __init__(self, send: Send) -> None:
        self._send = send
        self._source: StreamSource | None = None
        self.unfinished_status: int | None = None
        self._blocks = _BlockTracker()
        on_block_entered.set(self._blocks.on_entered)

    async def send(self, message: Message) -> None:
        """Pass a message on."""
        is_start = message["type"] == "http.response.start"
        if is_start:
            self.unfinished_status = message["status"]
            self._source = find_stream_source()
        await self._send(message)
        if not is_start and not message.get("more_body"):
            self.unfinished_status = None
            self._source = None

    def free_generator(self) -> None:
        """Drop the framework's references to the generator of an unfinished stream."""
        source, self._source = self._source, None
        if source is None:
            return
        _clear_frames_of_cancellation(source.get_cancellation())
        error = sys.exception()
        _clear_frames_of_cancellation(error)  # The stream may have run in this task.
        if error is not None and self._blocks.was_any_entered:
            # The error's traceback refers to the response. The application may have kept that too,
            # so change it only if a lock is at stake.
            source.drop_body()


class _BlockTracker:
    """Notes whether a request has entered any lock's block, in any task or thread."""

    was_any_entered = False

    def on_entered(self, _controller: object) -> None:
        self.was_any_entered = True


def _clear_frames_of_cancellation(error: BaseException | None) -> None:
    """Delete the variables of the code that was cancelled, which can include other generators."""
    if isinstance(error, asyncio.CancelledError):
        traceback.clear_frames(error.__traceback__)
