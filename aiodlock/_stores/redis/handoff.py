"""Messages to the waiters of this client: when one is to be trusted.

A release makes the first waiter the holder, on the server, and one message tells it so. The waiter
then begins at once, without asking. If it believed in a message that is old, or a lie, there would
be two holders. So a message is trusted only if all of this is true:

* It has the owner token of one of our waiters. That ends with a random number of 64 bits, which a
  user who may only publish cannot know.
* It is the first one with that token, and the waiter began to wait after this client subscribed.
  Whoever may subscribe has read the token in the true message, and may publish another; but the
  server delivered the true one first. On a cluster or under Sentinels a false one may be faster,
  for it may come by another server: there no message is trusted.
* No connection was lost since the waiter's last answered poll was sent. Else another server may
  stand behind the new connection.
* Its fencing token is larger than any that the answers to this waiter told of: its grant is newer.

The grant then lasts for as long as the server counts the waiter as alive, since its last answered
poll: the lock's key lives for what is left of that. Counted from before that poll was sent, it is
over here before it is over there.

Any other message only wakes the waiter, which polls: the server says who holds. So to distrust a
true message costs one request, never the lock.
"""

from __future__ import annotations

from ..._core import names
from ..._core.names import Value
from ..._core.store import Granted, Waiter


class Recipient:
    """A waiter of ours, with what must be known of it to trust a message."""

    # What most acquisitions never change stands here, and costs them nothing.
    _is_asking = True  # No answer to its last poll is known.
    _early: Value | None = None  # A message that came before that answer, which may be newer.
    _is_secret = True  # Nobody can have read its owner token in a message yet.
    _is_doubtful = False
    _was_poked = False  # Before its last poll.
    _largest_seen = 0
    _alive_until = 0.0

    def __init__(self, waiter: Waiter) -> None:
        self._waiter = waiter

    def ask(self) -> None:
        """A poll is about to be sent."""
        self._was_poked = self._is_doubtful
        self._is_asking, self._is_doubtful, self._early = True, False, None

    @property
    def polls_unasked(self) -> bool:
        """Whether its last poll was made by its own clock, and nothing was heard since."""
        return not (self._was_poked or self._is_doubtful or self._early)

    def refuse(self, last_fencing_token: int, alive_until: float) -> None:
        """The answer to the poll: another holds."""
        self._is_asking = False
        self._largest_seen = max(self._largest_seen, last_fencing_token)
        self._alive_until = alive_until
        if self._early is not None:
            self._tell(self._early)

    def poke(self) -> None:
        """Something changed: it is to poll."""
        if self._early is None:  # What was handed over before is looked at first.
            self._is_doubtful = True
            self._waiter.poke()

    def miss(self) -> None:
        """The inbox was subscribed: what was published before, others may have read, not we."""
        self._is_secret = False
        self.poke()

    def hear(self, value: Value, *, is_in_order: bool) -> None:
        """A message has its owner token; whether the server delivers messages in their order."""
        is_first = self._is_secret
        self._is_secret = False
        if is_first and is_in_order:
            self.hand_over(value)
        else:
            self.poke()

    def hand_over(self, value: Value) -> None:
        """It holds, as a message says that is proven, or the reply to a release of this client."""
        if self._is_asking:
            self._early = value
        else:
            self._tell(value)

    def _tell(self, value: Value) -> None:
        if not self._is_doubtful and value.fencing_token > self._largest_seen:
            text = names.value_of(value.owner_token, value.fencing_token)
            self._waiter.grant(Granted(text, value.fencing_token, self._alive_until))
        else:
            self._waiter.poke()
