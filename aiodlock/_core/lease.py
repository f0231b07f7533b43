"""What a holder has: a time-limited, numbered, extended right to one name."""

from __future__ import annotations

import asyncio
import types
import warnings
from collections.abc import Callable
from typing import Self

from . import clock, tokens
from .controller import LeaseController
from .errors import LockError, LostReason
from .scope import LeaseScope
from .state import LeaseState
from .tokens import Ticket
from .validation import validate_seconds, validate_ttl


class Lease:
    """The right that one holder has, from one acquisition. Made by a `Lock`.

    `async with lease_ref` releases it at the end of the block.
    """

    _scope: LeaseScope | None = None

    def __init__(self, controller: LeaseController) -> None:
        self._controller = controller

    # What a holder asks without I/O.

    @property
    def name(self) -> str:
        """What is locked."""
        return self._controller.name

    @property
    def ttl(self) -> float:
        """Seconds that each extension gives the lease again."""
        return self._controller.options.ttl

    @property
    def holder(self) -> str:
        """Who holds, as it is shown to people: this client, `<label>:<client id>`."""
        return tokens.parse_holder(self.owner_token)

    @property
    def owner_token(self) -> str:
        """Proves ownership to Redis; unique to this acquisition."""
        return self._controller.token

    @property
    def fencing_token(self) -> int:
        """Grows with every grant of the name: storage can refuse a smaller one.

        Raises:
            RuntimeError: The client is a quorum without fencing.
        """
        if self._controller.fencing_token is None:
            raise RuntimeError(
                f"The lease on {self.name!r} has no fencing token, because the client was "
                "created with fencing=False"
            )
        return self._controller.fencing_token

    @property
    def state(self) -> LeaseState:
        """`held`, `at_risk` (an extension failed), `lost` or `released`; by the clock, no I/O."""
        return self._controller.state

    @property
    def remaining(self) -> float:
        """Seconds to the deadline, a little less than the server has; 0 when it is over."""
        controller = self._controller
        return max(0.0, controller.remaining) if controller.is_active else 0.0

    @property
    def is_held(self) -> bool:
        """Whether it may still be believed in, by the clock; no I/O."""
        return self._controller.is_held

    def check(self, min_left: float = 0.0) -> None:
        """Return if it is held for *min_left* seconds more.

        Call it before what cannot be undone. No I/O: the clock decides, so it is right even when
        the event loop stood still.

        Args:
            min_left: Seconds, at least 0.

        Raises:
            LeaseLostError: It is lost; or (TOO_LITTLE_TIME) held, but not for that long.
            RuntimeError: It was released.
            TypeError, ValueError: min_left is not what is allowed.
        """
        self._controller.check(validate_seconds("min_left", min_left, minimum=0))

    # What talks to the server.

    async def extend(self, ttl: float | None = None) -> float:
        """Make the time left at least *ttl*, if this lease is still ours.

        One script call (over a quorum to each node); repeated, within `request_timeout`, while
        there is no answer. Never shortens a lease, and never makes it longer than `max_hold`
        allows.

        Args:
            ttl: Seconds, at least 0.01. Default: the lock's ttl.

        Returns:
            Seconds that may still be relied on, counted from before the call.

        Raises:
            LeaseLostError: It expired, or someone else has it.
            ServerUnreachable: No answer in time; the deadline stays as it was.
            NotAllowedError: The server forbids it; on ZooKeeper, *ttl* is too long for its session.
            RuntimeError: It was released, or belongs to another event loop.
            TypeError, ValueError: ttl is not what is allowed.

        Cancellation: the server may or may not have extended; the deadline stays as it was.

        Source: "Distributed Locks with Redis" (Redis documentation), on extending.
        """
        return await self._controller.extend(self.ttl if ttl is None else validate_ttl("ttl", ttl))

    async def downgrade(self) -> None:
        """Go on as a reader: those who wait next, and only read, enter at once.

        For the lease of a writer. One script call (over a quorum to each node); repeated, within
        `request_timeout`, while there is no answer. The fencing token stays.

        Raises:
            LeaseLostError: It expired, or was taken.
            ServerUnreachable: No answer in time; it reads or writes, so only read.
            NotAllowedError: The server forbids it.
            RuntimeError: It is no writer's, was released, or belongs to another event loop.

        Cancellation: it reads or writes, so only read.
        """
        await self._controller.downgrade()

    async def guard(self, connection: object) -> None:
        """Let nobody take this lease's place until the transaction of *connection* has ended.

        For locks in PostgreSQL. Call it first in each transaction: a holder who is late can then
        not commit after the next one has begun. One statement on *connection*; under REPEATABLE
        READ or SERIALIZABLE also one request of the client.

        Args:
            connection: Of asyncpg, psycopg or SQLAlchemy, as for `SqlFence`, to the database of
                the locks. In a transaction, but not in a savepoint that may be rolled back alone.

        Raises:
            LeaseLostError: It is not ours any more. Let it leave the transaction's block.
            ServerUnreachable, NotAllowedError: The client's own request failed.
            UnsupportedFeatureError: The backend is not PostgreSQL.
            RuntimeError: No transaction is open, or it cannot see the lease; or the lease was
                released or belongs to another event loop.
            TypeError: *connection* is none of those.
            Exception: What the database's library raises.

        Cancellation: as of any statement of the connection; roll back.
        """
        await self._controller.guard(connection)

    async def release(self) -> bool:
        """Give the lease up: to the first waiter, or to nobody.

        With `hold_at_least`, to nobody until that time is over. A reentrant lease is given up by
        the last release of as many as there were acquisitions.

        One script call (over a quorum to each node); repeated, within `request_timeout`, while
        there is no answer. Idempotent. Nothing extends it from now on.

        Returns:
            Whether this call removed it. False says only that it did not, for it was released
            before, or was lost, or an earlier try whose reply was lost did it.

        Raises:
            ServerUnreachable: No answer in time. It goes on in the background, once a second, until
                the key has expired or the client is closed.
            NotAllowedError: The server forbids it. The release is retried in the same way.
            RuntimeError: It belongs to another event loop.

        Cancellation: the release is sent all the same, and waited for, 1 s at most.

        Source: "Distributed Locks with Redis" (Redis documentation), on releasing.
        """
        return await self._controller.release()

    async def hand_over(self, *, within: float) -> str:
        """Let another process go on with it: pass the ticket on, and `LockClient.adopt` it there.

        The name stays taken all the time. This lease is over then, like a released one, also for
        the block around it; so are its `max_hold` and `hold_at_least`. One script call; repeated,
        within `request_timeout`, while there is no answer.

        Args:
            within: Seconds from now, at least 0.01, until which the ticket is good, whatever the
                ttl; then the next waiter gets the lock.

        Returns:
            The ticket: at most 1000 characters, safe in JSON and in URLs. Whoever has it can take
            the lease, so keep it out of logs.

        Raises:
            LeaseLostError: It expired, or someone else has it.
            ServerUnreachable: No answer in time; the lease is released.
            NotAllowedError: The server forbids it.
            RuntimeError: It was released, belongs to another event loop, or is reentrant or
                shared.
            UnsupportedFeatureError: The backend is a quorum, etcd or ZooKeeper.
            TypeError, ValueError: within is not what is allowed.

        Cancellation: nobody has the ticket, so the lease is released.
        """
        controller, within = self._controller, validate_ttl("within", within)
        if controller.access is not None or controller.lease_ref is not None:
            raise RuntimeError(
                f"Cannot hand over the lease on {controller.name!r}: "
                "reentrant and shared locks are not supported"
            )
        controller.check_loop()
        controller.check()
        ticket = Ticket.create(controller.name, self.holder, self.fencing_token)
        try:
            await controller.hand_over(ticket.value, clock.to_milliseconds(within))
        except (LockError, asyncio.CancelledError):
            # Nobody has the ticket, so nothing is to wait for it.
            cancelled = await controller.background.run_shielded(
                controller.release_on_exit(), "releasing", controller.name
            )
            if cancelled is not None:
                raise cancelled from None
            raise
        return str(ticket)

    async def wait_lost(self) -> LostReason | None:
        """Why it was lost, as soon as it is; None when it was released.

        No server calls. Cancellation: changes nothing.
        """
        return await self._controller.wait_lost()

    async def __aenter__(self) -> Self:
        scope = LeaseScope()
        self._controller.enter_scope(scope)
        self._scope = scope
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        scope, self._scope = self._scope, None
        assert scope is not None
        await scope.exit([self._controller], error)

    def __repr__(self) -> str:
        token = self._controller.fencing_token
        fencing = "" if token is None else f" fencing_token={token}"
        return f"<Lease {self.name!r} {self.state}{fencing} {self.remaining:.1f} s left>"

    def __del__(self, _warn: Callable[..., None] = warnings.warn) -> None:
        controller = self._controller
        if controller.is_finished:
            return
        controller.on_garbage_collected()
        # An `async with` block is thrown away together with its lease, and releases it: which of
        # the two the garbage collector ends first differs between versions of Python.
        if controller.is_held and not controller.scopes:
            _warn(
                f"The lease on {self.name!r} was garbage-collected while held. The lock stays "
                "held until its TTL expires. Call release(), or use `async with`.",
                ResourceWarning,
                source=self,
                stacklevel=2,
            )


def get_controller(lease: Lease) -> LeaseController:
    """What stands behind *lease*: for what is built on leases, not for users."""
    return lease._controller  # noqa: SLF001 - the one door
