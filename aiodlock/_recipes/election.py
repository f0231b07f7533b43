"""One leader out of many candidates, told when it is the leader no more."""

from __future__ import annotations

import types
from dataclasses import dataclass

from .._core.errors import LostReason
from .._core.lease import Lease
from .._core.lock import Lock


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader at the time of `Election.leader()`.

    Args:
        holder: The leader's `<label>:<client id>`.
        number: The term number. None on a quorum without fencing, or if another library holds
            the lock.
    """

    holder: str
    number: int | None


class Election:
    """An office with at most one leader; candidates stand in one queue. Made by `LockClient`.

    `async with locks.election("scheduler") as term` waits until this task leads; leaving the block
    resigns, and the next candidate leads at once. It is the lock of that name, so it makes the
    server calls of a lock, raises what a lock does, and excludes a lock of the same name.
    """

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    @property
    def name(self) -> str:
        """What is led."""
        return self._lock.name

    async def leader(self) -> Leader | None:
        """Who leads now, also if it is this task; None: nobody.

        One script call (over a quorum to each node); changes nothing. It may be another by the time
        you read it.

        Raises:
            ServerUnreachable: No answer within `request_timeout`.
            NotAllowedError, WrongLockTypeError: The server forbids it; not a lock.

        Cancellation: changes nothing.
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
    """The time for which one candidate leads. Made by `Election`."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease

    @property
    def name(self) -> str:
        """The name of the election."""
        return self._lease.name

    @property
    def fencing_token(self) -> int:
        """The same value as `number`, so that a term can be passed to `fence.claim()`.

        Raises:
            RuntimeError: The client is a quorum without fencing.
        """
        return self._lease.fencing_token

    @property
    def number(self) -> int:
        """The fencing token: it grows with every term, so storage can refuse an old leader.

        Raises:
            RuntimeError: The client is a quorum without fencing.
        """
        return self._lease.fencing_token

    @property
    def is_leading(self) -> bool:
        """Whether the term lasts, by the clock; no I/O."""
        return self._lease.is_held

    def check(self, min_left: float = 0.0) -> None:
        """Return if the term lasts for *min_left* seconds more; call it before what others see.

        `Lease.check`: no I/O.

        Args:
            min_left: Seconds, at least 0.

        Raises:
            LeaseLostError: It ended; or (TOO_LITTLE_TIME) may end before that.
            RuntimeError: This task resigned.
            TypeError, ValueError: min_left is not what is allowed.
        """
        self._lease.check(min_left)

    async def guard(self, connection: object) -> None:
        """Let no other term begin until the transaction of *connection* has ended.

        `Lease.guard`: for locks in PostgreSQL.

        Args:
            connection: Of asyncpg, psycopg or SQLAlchemy, in a transaction.

        Raises:
            LeaseLostError, ServerUnreachable, NotAllowedError, RuntimeError, TypeError:
                As for a lease.

        Cancellation: as for a lease.
        """
        await self._lease.guard(connection)

    async def wait_ended(self) -> LostReason | None:
        """Why the term ended, as soon as it does; None when its leader resigned.

        No server calls. Cancellation: changes nothing.
        """
        return await self._lease.wait_lost()

    def __repr__(self) -> str:
        return f"<Term of {self._lease!r}>"
