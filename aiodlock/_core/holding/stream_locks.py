"""Records whether the generator of a streamed response uses locks.

A web framework's integration reads this after a disconnect. It is in the core because it applies to
every lock that the generator takes, through any client.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final


class StreamLocks:
    """The locks of the code that produces one response's body. Any thread may update it.

    Attributes:
        has_acquired: Whether that code has acquired any lock.
        thread_blocks: The IDs of the open `with` blocks that its generators entered in threads.
    """

    def __init__(self) -> None:
        self.has_acquired = False
        self.thread_blocks: set[int] = set()


stream_locks: Final[ContextVar[StreamLocks | None]] = ContextVar(
    "aiodlock stream locks", default=None
)
"""The record of the response whose body the current code produces, if any."""
