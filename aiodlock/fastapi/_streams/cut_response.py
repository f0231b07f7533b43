"""Keeps a response that a lock error has cut short from looking complete.

`BaseHTTPMiddleware` ends a failed stream as if it were complete, and raises the error only
afterward. The innermost middleware sees the failure first, so the outermost can hold back the end.
"""

from starlette.types import Message, Send

from ..._core.errors import LockError


class ResponseEnd:
    """Passes a response to the server, but holds back its end if its stream has failed.

    Args:
        send: Sends a message to the server.
        cut_statuses: Where the inner middleware adds the status of a failed stream. A response with
            another status is a middleware's own report of the failure, and is not held back.
    """

    def __init__(self, send: Send, cut_statuses: set[int]) -> None:
        self._send = send
        self._cut_statuses = cut_statuses
        self._start: Message | None = None
        self._held_back: list[Message] = []  # One message, or at most the announced length.

    async def send(self, message: Message) -> None:
        """Send a message, unless it could complete a response that was cut short."""
        if message["type"] == "http.response.start":
            message["headers"] = list(message.get("headers", ()))  # May be an iterator.
            self._start = message
        elif self._could_complete_cut_response(message):
            self._held_back.append(message)
            return
        await self._send(message)

    async def send_held_back(self) -> None:
        """Complete the response, because a middleware has handled the error."""
        for message in self._held_back:
            await self._send(message)

    def _could_complete_cut_response(self, message: Message) -> bool:
        if self._start is None or self._start["status"] not in self._cut_statuses:
            return False
        has_length = any(name == b"content-length" for name, _ in self._start["headers"])
        return has_length or not message.get("more_body")


def is_caused_by_lock(error: BaseException) -> bool:
    """Return whether `error` is a `LockError`, or wraps one as Starlette and task groups do."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_caused_by_lock(each) for each in error.exceptions)
    return isinstance(error, LockError) or isinstance(error.__cause__, LockError)
