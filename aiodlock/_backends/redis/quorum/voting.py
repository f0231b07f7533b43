"""One question to every node of a quorum, settled as soon as its answers decide it."""

from __future__ import annotations

import asyncio
from typing import Final, Generic, Literal, TypeVar

_T = TypeVar("_T")

# What a node may be slower than the majority, beside as long again as that took.
_GRACE_S: Final = 0.25

# A timer that is later than this says that the loop stood still; the answers may be there, unread.
_LOOP_STALL_S: Final = 0.05

VoteOutcome = Literal["yes", "no", "unreachable", "undecided"]


class VoteTally:
    """Counts the votes of one round; pure.

    `blocking_count` nodes keep the others from a majority.
    """

    def __init__(self, node_count: int) -> None:
        self.node_count = node_count
        self.majority = node_count // 2 + 1
        self.blocking_count = node_count - self.majority + 1
        self.yes = 0
        self.no = 0
        self.failed = 0

    @property
    def pending(self) -> int:
        return self.node_count - self.yes - self.no - self.failed

    @property
    def has_majority_replied(self) -> bool:
        """Whether a majority said anything."""
        return self.yes + self.no >= self.majority

    @property
    def outcome(self) -> VoteOutcome:
        """What the votes say; who has not voted counts as failed."""
        if self.yes >= self.majority:
            return "yes"
        if self.no >= self.blocking_count:
            return "no"
        if self.failed + self.pending >= self.blocking_count:
            return "unreachable"
        return "undecided"

    @property
    def is_decided(self) -> bool:
        """Whether no vote that is still to come can change that."""
        if self.yes >= self.majority or self.no >= self.blocking_count or self.pending == 0:
            return True
        if (
            self.yes + self.pending >= self.majority
            or self.no + self.pending >= self.blocking_count
        ):
            return False
        return (
            self.failed >= self.blocking_count or self.failed + self.pending < self.blocking_count
        )


class VotingRound(Generic[_T]):
    """Gathers the votes; settled by a majority, by its impossibility, or by time.

    Where a majority has answered without deciding, the rest is waited for as long again as that
    took, no longer: one hung node must not slow everything.

    Args:
        node_count: How many there are.
        timeout: Seconds.
        wait_for_all: Whether a majority is not enough to go on: who is as fast is to be heard too.
    """

    def __init__(self, node_count: int, timeout: float, *, wait_for_all: bool = False) -> None:
        self.tally = VoteTally(node_count)
        self.replies: dict[int, _T] = {}
        """Of those who voted yes or no."""
        self.votes: dict[int, bool] = {}
        self.errors: dict[int, Exception] = {}
        self._wait_for_all = wait_for_all
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._deadline = (
            self._started_at + timeout
        )  # Kept by us: uvloop's timers do not always tell.
        self._timer = self._loop.call_at(self._deadline, self._on_timer)
        self._has_grace = True
        self._is_deadline_shortened = False  # Whether the rest has been given its time.
        self._finished: asyncio.Future[None] = self._loop.create_future()

    def vote(self, node: int, reply: _T, *, is_yes: bool) -> None:
        """What *node* said; after the round is settled, it changes nothing."""
        if self._finished.done():
            return
        self.replies[node] = reply
        self.votes[node] = is_yes
        self.tally.yes += is_yes
        self.tally.no += not is_yes
        self._check_votes()

    def fail(self, node: int, error: Exception) -> None:
        """Why *node* said nothing that counts."""
        if self._finished.done():
            return
        self.errors[node] = error
        self.tally.failed += 1
        self._check_votes()

    @property
    def has_majority(self) -> bool:
        """Whether it ended by a majority, without those who have not voted yet."""
        return self._finished.done() and self.tally.yes >= self.tally.majority

    async def wait(self) -> VoteOutcome:
        """Wait for what the votes say."""
        try:
            await self._finished
        finally:
            self._finish()
        return self.tally.outcome

    def get_replies(self, *, is_yes: bool) -> dict[int, _T]:
        """The answers of those who voted so."""
        return {node: self.replies[node] for node, vote in self.votes.items() if vote is is_yes}

    def _check_votes(self) -> None:
        if self.tally.pending == 0 or (self.tally.is_decided and not self._wait_for_all):
            self._finish()
        elif self.tally.has_majority_replied and not self._is_deadline_shortened:
            self._is_deadline_shortened = True
            self._timer.cancel()
            now = self._loop.time()
            self._deadline = min(self._deadline, 2 * now - self._started_at + _GRACE_S)
            self._timer = self._loop.call_at(self._deadline, self._on_timer)

    def _on_timer(self) -> None:
        now = self._loop.time()
        if self._has_grace and now - self._deadline > _LOOP_STALL_S:
            self._has_grace = False  # Once: a loop that is always late must time out as well.
            self._deadline = now + _LOOP_STALL_S
            self._timer = self._loop.call_at(self._deadline, self._on_timer)
        else:
            self._finish()

    def _finish(self) -> None:
        self._timer.cancel()
        # The loop is closed where a task that waits is destroyed after it.
        if not self._finished.done() and not self._loop.is_closed():
            self._finished.set_result(None)
