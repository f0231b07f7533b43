"""Leader election."""

from __future__ import annotations

import types
from dataclasses import dataclass
from datetime import timedelta

from .._core.errors import LostReason
from .._core.lease import Lease
from .._core.lock import Lock


@dataclass(frozen=True, slots=True)
class Leader:
    """Information about the leader of an election, returned by `Election.leader()`.

    Args:
        holder: The client that is the leader, in the form `<label>:<client id>`.
        number: The term number, which increases each time a leader is elected. It is None if the
            client uses Redlock without fencing, or if another library holds the election's lock.
    """

    holder: str
    number: int | None


class Election:
    """A leader election with at most one leader at a time, returned by `LockClient.election`.

    `async with locks.election("scheduler") as term` waits until the task becomes the leader. The
    leader resigns when it leaves the block, and the next candidate in the queue takes over
    immediately. With Redlock there is no queue, so the candidates poll instead.

    An election is implemented as an ordinary lock with the election's name, so it makes the same
    requests and raises the same errors as `Lock`. If other code acquires a lock with that name, no
    candidate can be elected until the lock is free again.
    """

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    @property
    def name(self) -> str:
        """The name of the election."""
        return self._lock.name

    async def leader(self) -> Leader | None:
        """Return the current leader, or None if there is no leader.

        The leader may be the calling task itself, and may have changed by the time this method
        returns. The method only reads from the server, so it is safe to cancel.

        Raises:
            ServerUnreachableError: The server did not respond within `request_timeout`.
            PermissionDeniedError: The server denied a required command.
            WrongLockTypeError: The key holds other data or a different type of lock.
        """
        info = await self._lock.inspect()
        return None if info.holder is None else Leader(info.holder, info.fencing_token)

    async def __aenter__(self) -> Term:
        return Term(await self._lock.__aenter__())

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        await self._lock.__aexit__(exc_type, error, traceback)

    def __repr__(self) -> str:
        return f"<Election {self.name!r}>"


class Term:
    """One period of leadership, returned by `async with` on an `Election`."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def name(self) -> str:
        """The name of the election."""
        return self._lease.name

    @property
    def fencing_token(self) -> int:
        """An alias of `number`, which lets you pass a `Term` to `fence.claim()`.

        Raises:
            RuntimeError: The client uses Redlock without fencing.
        """
        return self._lease.fencing_token

    @property
    def number(self) -> int:
        """The term number, which increases with every term.

        The number is also a fencing token: your storage can use it to reject writes from a former
        leader.

        Raises:
            RuntimeError: The client uses Redlock without fencing.
        """
        return self._lease.fencing_token

    @property
    def is_leading(self) -> bool:
        """Whether this term is still valid according to the local clock.

        Reading this property does not contact the server.
        """
        return self._lease.is_held

    def check(self, min_left: float | timedelta = 0.0) -> None:
        """Raise an error unless the term is valid for at least `min_left` more seconds.

        Call this before each action that only the leader may perform. Like `Lease.check`, it does
        not contact the server.

        Args:
            min_left: The required remaining time in seconds, at least 0.

        Raises:
            LeaseLostError: Leadership was lost, or fewer than `min_left` seconds remain. In the
                second case, the error's reason is `TOO_LITTLE_TIME`.
            RuntimeError: The leader has resigned.
            TypeError, ValueError: `min_left` is invalid.
        """
        self._lease.check(min_left)

    async def guard(self, connection: object) -> None:
        """Prevent a new term from starting until the transaction on `connection` ends.

        Requires the PostgreSQL backend. This method raises the same errors as `Lease.guard`, and
        behaves the same way when it is cancelled.

        Args:
            connection: An asyncpg, psycopg or SQLAlchemy connection with an open transaction.
        """
        await self._lease.guard(connection)

    async def wait_ended(self) -> LostReason | None:
        """Wait until the term ends.

        Does not contact the server, and is safe to cancel.

        Returns:
            The reason why leadership was lost, or None if the leader resigned.
        """
        return await self._lease.wait_lost()

    def __repr__(self) -> str:
        return f"<Term of {self._lease!r}>"
