"""The locks that several may hold: readers, a writer, a semaphore."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from .._core import tokens as names
from .._core.backend import Acquisition
from .._core.controller import Hold
from .._core.lock import Lock, LockInfo, described
from .._core.options import Options
from .._core.policy import Kind
from .._core.runtime import Session
from .._core.tasks import running_task
from .._core.tokens import Access

_PERMITS_MAX: Final = 1_000_000_000


class Holder(NamedTuple):
    """One of several holders: who, for how many seconds more, and to do what.

    `access` is "reading", "writing" or "permit"; `fencing_token` is None over a quorum without
    fencing.
    """

    holder: str
    ttl_left: float
    fencing_token: int | None
    access: Access | None


class SharedInfo(LockInfo):
    """What stood under a name that several may hold, when the server was asked.

    `holders` are those, at most 200, the first to end first; `holder`, `ttl_left` and
    `fencing_token` are the first one's.
    """

    holders: tuple[Holder, ...] = ()

    def __repr__(self) -> str:
        return super().__repr__() + "".join(f"\n  {holder}" for holder in self.holders)


# How a task is told that it would wait for itself: what it holds, what it asks for.
_ADVICE: Final[dict[tuple[Access | None, Access | None], str]] = {
    ("reading", "writing"): (
        "a reader cannot become the writer, for two who tried would wait for each other; "
        "release the reader's lease first, or begin as the writer and downgrade()"
    ),
    ("writing", "reading"): "await lease.downgrade() makes a reader of the writer",
    ("reading", "reading"): "a writer waits between the two; enter once",
    ("writing", "writing"): "enter once",
    ("permit", "permit"): "it has every permit that there may be; enter once",
}


class SharedKind(Kind):
    """Several holders, as the tail of their owner tokens says."""

    def __init__(self, tail: str) -> None:
        self.tail = tail

    def check_wait(
        self, acquisition: Acquisition, standing: str, own: Sequence[Hold], *, is_endless: bool
    ) -> None:
        task = running_task()
        own = [hold for hold in own if hold.task is task is not None and hold.is_endless]
        tokens = [acquisition.token, *(hold.token for hold in own)]
        if not own or len(own) < min(map(names.limit_of, tokens)):
            return
        access = own[0].access
        advice = _ADVICE.get((access, names.access_of(acquisition.token)), "enter once")
        raise RuntimeError(
            f"this task holds {acquisition.name!r} already ({access}), so that it would wait for "
            f"itself: {advice}"
        )


READER: Final = SharedKind("r")
WRITER: Final = SharedKind("w")


class Shared(Lock):
    """A lock that several may hold."""

    async def inspect(self) -> SharedInfo:
        """Who holds, and how many wait.

        One script call (over a quorum to each node); changes nothing.

        Returns:
            Holders of any kind: those that another client's reader, writer or semaphore let in.

        Raises:
            ServerUnreachable: No answer within `request_timeout`.
            NotAllowedError, NameTakenError: The server forbids it; a lock that only one may hold.

        Cancellation: changes nothing.
        """
        standing = await self._inspect()
        info = described(SharedInfo, standing)
        info.holders = tuple(
            Holder(
                names.holder(holding.value),
                holding.ttl_left or 0.0,  # Each has an end.
                holding.fencing_token,
                holding.access,
            )
            for holding in standing.holders
        )
        return info


class Reader(Shared):
    """Shares a name with other readers, never with a writer. Made by `LockClient.reader`.

    Readers and writers stand in one queue, so that neither keeps the other out for ever: who asks
    to read while a writer waits stands behind it. It is used as `Lock` is.
    """


class Writer(Shared):
    """Has a name alone, among readers and writers. Made by `LockClient.writer`.

    `await lease.downgrade()` makes a reader of it. It is used as `Lock` is.
    """


class Semaphore(Shared):
    """At most *permits* hold the name at once. Made by `LockClient.semaphore`.

    Each lease is one permit, with its own ttl: a crashed holder's comes back when that is over. Who
    asks with another number of permits shares the name all the same: nobody enters where more would
    be inside than the smallest number that anybody inside, or entering, allows. It is used as
    `Lock` is.
    """

    def __init__(
        self, session: Callable[[], Session], name: str, options: Options, permits: int
    ) -> None:
        super().__init__(session, name, options, SharedKind(f"s{permits}"))
        self._permits = permits

    @property
    def permits(self) -> int:
        """How many may hold it at once, as far as this one is concerned."""
        return self._permits


def checked_permits(permits: object) -> int:
    """*permits* if there may be so many."""
    allowed = f"permits must be an int from 1 to {_PERMITS_MAX}"
    if not isinstance(permits, int) or isinstance(permits, bool):
        raise TypeError(f"{allowed}; got {permits!r}")
    if not 1 <= permits <= _PERMITS_MAX:
        raise ValueError(f"{allowed}; got {permits!r}")
    return int(permits)
