"""Every error that aiodlock raises."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Final, Literal


class LostReason(enum.StrEnum):
    """The reason a lease was lost. The values are stable strings, suitable for JSON and labels."""

    EXPIRED = "expired"
    STOLEN = "stolen"
    DELETED = "deleted"
    UNREACHABLE = "unreachable"
    LOOP_STALLED = "loop_stalled"
    MAX_HOLD = "max_hold"
    CLOSED = "closed"
    ADOPTED = "adopted"
    TOO_LITTLE_TIME = "too_little_time"


LOST_REASON_MESSAGES: Final = {
    LostReason.EXPIRED: "the TTL expired without an extension",
    LostReason.STOLEN: "the lock now has a different owner",
    LostReason.DELETED: "the lock was deleted before its TTL expired",
    LostReason.UNREACHABLE: "the server did not confirm an extension before the deadline",
    LostReason.LOOP_STALLED: "the event loop was blocked past the deadline",
    LostReason.MAX_HOLD: "the max_hold limit was reached",
    LostReason.CLOSED: "the client was closed, or this process is a forked child",
    LostReason.ADOPTED: "the ticket has already been used",
    LostReason.TOO_LITTLE_TIME: "less than min_left seconds remain",
}


class LockError(Exception):
    """What every error of a lock is; `name` is the lock's name."""

    def __init__(self, message: str, *, name: str) -> None:
        super().__init__(message)
        self.name = name

    def __reduce__(self) -> tuple[Any, ...]:
        """Process pools pickle errors; what is not pickled breaks the pool."""
        return (_unpickle_error, (type(self), self.args, self.__dict__))


def _unpickle_error(
    error_class: type[LockError], args: tuple[Any, ...], attributes: dict[str, Any]
) -> LockError:
    error = error_class.__new__(error_class, *args)
    error.args = args
    error.__dict__.update(attributes)
    return error


class LockTimeout(LockError, TimeoutError):
    """Another holds the lock, and it was not got in time.

    `holder` (`<label>:<client id>`, or the text in the key where another library wrote it),
    `ttl_left` (seconds; None for a key without TTL) and `waiters` (this one too, if it queued) are
    what the last answer said. `holder` is None where `all()` had no time left to ask.
    """

    def __init__(
        self,
        message: str,
        *,
        name: str,
        holder: str | None,
        ttl_left: float | None,
        waiters: int,
    ) -> None:
        super().__init__(message, name=name)
        self.holder = holder
        self.ttl_left = ttl_left
        self.waiters = waiters


class ServerUnreachable(LockError, ConnectionError):
    """The server gave no usable answer; `__cause__` is what was seen last."""


class QuorumError(ServerUnreachable):
    """The nodes of a quorum did not decide, or did not answer.

    `outcome` is "unreachable" where too few answered for a majority, else "undecided": with those
    who answered, the silent ones could make it ours or another's. `nodes` is what each node said,
    by its address.
    """

    def __init__(
        self,
        message: str,
        *,
        name: str,
        outcome: Literal["unreachable", "undecided"],
        nodes: Mapping[str, str],
    ) -> None:
        super().__init__(message, name=name)
        self.outcome = outcome
        self.nodes = dict(nodes)


class NotAllowedError(LockError):
    """The server forbids what a lock needs; the message names what is missing."""


class WrongLockTypeError(LockError):
    """The lock's key holds something that is not a lock."""


class UnsupportedFeatureError(ValueError, RuntimeError):
    """The client's backend does not support the requested feature.

    The message gives the reason and an alternative. Nothing was sent to the server. This is a
    programming error, so it is not a `LockError`.
    """


class CachedResultFound(Exception):
    """Told to observers where `once` found a result, so that nobody had to get the lock."""

    def __init__(self, text: str) -> None:
        super().__init__("A cached result exists")
        self.text = text


class LeaseLostError(LockError):
    """The lease is not ours any more (or, TOO_LITTLE_TIME, not for long enough).

    `fencing_token` is None over a quorum without fencing.
    """

    def __init__(self, *, name: str, fencing_token: int | None, reason: LostReason) -> None:
        token_text = "" if fencing_token is None else f" (fencing token {fencing_token})"
        if reason is LostReason.TOO_LITTLE_TIME:
            summary = f"The lease on {name!r}{token_text} expires too soon"
        else:
            summary = f"Lost the lease on {name!r}{token_text}"
        super().__init__(f"{summary}: {LOST_REASON_MESSAGES[reason]}", name=name)
        self.fencing_token = fencing_token
        self.reason = reason
