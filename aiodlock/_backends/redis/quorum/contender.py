"""One acquisition on every node of a quorum: where something of it may stand."""

from __future__ import annotations

import asyncio
from typing import Any

from ...._core.backend import Acquisition
from ..commands import AcquireCall, AcquisitionState


class NodeState:
    """An acquisition on one node."""

    def __init__(self, acquisition: Acquisition[AcquisitionState]) -> None:
        self.acquisition = acquisition
        self.needs_release = False
        """Whether it stands there, or is on its way there, as far as is known."""
        self.missed_confirm = False  # It could not be asked in the second round.
        self._acquire_future: asyncio.Future[Any] | None = None
        self._acquire_call: AcquireCall | None = None

    def track_acquire(self, call: AcquireCall, future: asyncio.Future[Any]) -> None:
        """An acquire is under way."""
        self.needs_release = True
        self._acquire_call, self._acquire_future = call, future

    @property
    def is_acquiring(self) -> bool:
        """Whether an acquire has left, or will, that is not answered."""
        return self._acquire_future is not None and not self._acquire_future.done()

    @property
    def is_unsent(self) -> bool:
        """Whether what is under way still waits for a connection."""
        return (
            self.is_acquiring and self._acquire_call is not None and not self._acquire_call.sent_at
        )

    def abandon(self) -> None:
        """Nothing of it may leave from now on: it would overtake its release, or come after it.

        What was sent is on its way all the same; but it is not sent once more, with its text.
        """
        if self.is_unsent:
            self.needs_release = False
        if self._acquire_future is not None:
            self._acquire_future.cancel()

    def mark_absent(self) -> None:
        """The node says that it is not ours there."""
        self.needs_release = self.is_acquiring


class QuorumContender:
    """The parts, and what the quorum agreed on."""

    def __init__(self, name: str, token: str, node_count: int, *, is_shared: bool) -> None:
        self.is_shared = is_shared
        self.node_states = [
            NodeState(Acquisition(name, token, is_shared=is_shared)) for _ in range(node_count)
        ]
        self.fencing_token = 0  # 0: none, or none yet.
        self.is_released = False  # It is released: nothing may be taken for it any more.
