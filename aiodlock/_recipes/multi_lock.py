"""Several names at once: all of them, or none."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from .._core import clock
from .._core.acquire import LAST_ATTEMPT_TIMEOUT_S
from .._core.controller import LeaseController
from .._core.errors import LockTimeout, LostReason
from .._core.lease import Lease, get_controller
from .._core.lock import Lock, pop_task_entry
from .._core.scope import LeaseScope, start_releases
from .._core.tasks import can_await

# Where others have used the time up, the next ones are still asked, once each, as a wait ends with
# a try: for `LAST_ATTEMPT_TIMEOUT_S` in all.
_MIN_WAIT_TIMEOUT_S: Final = 0.001


class MultiLock:
    """Names with options, to be entered together; shared by as many tasks as you like.

    Made by `LockClient.all`. `async with locks.all("a", "b") as leases` acquires one after
    another, always in the order of the names' UTF-8 bytes: whoever keeps to it, in whichever
    program, cannot be in a deadlock with another who does.

    Entering makes the server calls of `Lock.acquire`, and raises what it does, for the name that
    was not got; none is held then. `LeaseLostError` if one is lost while the next is waited for.
    After a wait, the leases acquired before it are extended to their full TTL, with the requests
    and errors of `Lease.extend`; `wait_timeout` does not limit those requests.

    Leaving releases all at once, and raises as a lock's block does, `LeaseLostError` for the first
    name that was lost, with the others in its notes.

    Cancellation: what was got is released, and waited for, 1 s at most.
    """

    def __init__(
        self, locks: Sequence[Lock], *, wait_timeout: float | None, cancel_on_loss: bool
    ) -> None:
        self._locks = sorted(locks, key=lambda lock: lock.name.encode())
        self._wait_timeout = wait_timeout
        self._cancel_on_loss = cancel_on_loss
        self._entries: list[tuple[LeaseScope, MultiLease]] = []  # The newest last.

    @property
    def names(self) -> tuple[str, ...]:
        """What is locked, each once, in the order of acquiring."""
        return tuple(lock.name for lock in self._locks)

    async def __aenter__(self) -> MultiLease:
        scope = LeaseScope()
        leases: dict[str, Lease] = {}
        wait_timeout = self._wait_timeout
        deadline = None if not wait_timeout else clock.now() + wait_timeout
        try:
            for lock in self._locks:
                if deadline is not None:
                    remaining = deadline - clock.now()
                    if remaining < -LAST_ATTEMPT_TIMEOUT_S:
                        raise _make_skipped_timeout_error(lock.name, len(leases), len(self._locks))
                    wait_timeout = max(_MIN_WAIT_TIMEOUT_S, remaining)
                lease = await lock.acquire(wait_timeout=wait_timeout)
                leases[lock.name] = lease
                get_controller(lease).enter_scope(scope)
            multi_lease = MultiLease(leases)
            await _extend_after_waiting(list(leases.values()))
            multi_lease.check()
        except BaseException as error:
            await _roll_back(scope, [get_controller(lease) for lease in leases.values()], error)
            raise
        for lease in leases.values():  # Until now a loss had to end the wait for the next name.
            get_controller(lease).cancel_on_loss = self._cancel_on_loss
        self._entries.append((scope, multi_lease))
        return multi_lease

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        scope, leases = pop_task_entry(
            self._entries, lambda entry: entry[0].task, error, self.names
        )
        await scope.exit([get_controller(lease) for lease in leases.values()], error)

    def __repr__(self) -> str:
        return f"<MultiLock {', '.join(map(repr, self.names))}>"


class MultiLease(Mapping[str, Lease]):
    """The leases of several names, by name, in the order of acquiring. Made by `MultiLock`.

    Losing one is losing all.
    """

    def __init__(self, leases: dict[str, Lease]) -> None:
        self._leases = leases

    def __getitem__(self, name: str) -> Lease:
        return self._leases[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._leases)

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def fencing_tokens(self) -> dict[str, int]:
        """The fencing token of each, by name.

        Raises:
            RuntimeError: The client is a quorum without fencing.
        """
        return {name: lease.fencing_token for name, lease in self._leases.items()}

    @property
    def is_held(self) -> bool:
        """Whether all may still be believed in, by the clock; no I/O."""
        return all(lease.is_held for lease in self._leases.values())

    def check(self, min_left: float = 0.0) -> None:
        """Return if all are held for *min_left* seconds more: `Lease.check` of each; no I/O.

        Args:
            min_left: Seconds, at least 0.

        Raises:
            LeaseLostError: Of the first that is lost, or held too shortly.
            RuntimeError: One was released.
            TypeError, ValueError: min_left is not what is allowed.
        """
        for lease in self._leases.values():
            lease.check(min_left)

    async def extend(self, ttl: float | None = None) -> float:
        """Make the time left of each at least *ttl*: `Lease.extend`, one after another.

        Args:
            ttl: Seconds, at least 0.01. Default: the ttl that they were made with.

        Returns:
            Seconds for which all may still be relied on, counted from before the calls.

        Raises:
            LeaseLostError, ServerUnreachable, NotAllowedError, RuntimeError, TypeError, ValueError:
                As for a lease; the others may be extended or not.

        Cancellation: as for a lease.
        """
        started_at = clock.now()
        for lease in self._leases.values():  # By the body's own task: it finds a loss itself, then.
            await lease.extend(ttl)
        return min(get_controller(lease).deadline for lease in self._leases.values()) - started_at

    async def guard(self, connection: object) -> None:
        """Let nobody get any of the names until the transaction of *connection* has ended.

        `Lease.guard` of each: for locks in PostgreSQL.

        Args:
            connection: Of asyncpg, psycopg or SQLAlchemy, in a transaction.

        Raises:
            LeaseLostError, ServerUnreachable, NotAllowedError, RuntimeError, TypeError:
                As for a lease.

        Cancellation: as for a lease.
        """
        for lease in self._leases.values():
            await lease.guard(connection)

    async def wait_lost(self) -> LostReason | None:
        """Why one was lost, as soon as the first is; None when one was released.

        No server calls. Cancellation: changes nothing.
        """
        tasks = [asyncio.ensure_future(lease.wait_lost()) for lease in self._leases.values()]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next((reason for task in done if (reason := task.result())), None)
        finally:
            for task in tasks:
                task.cancel()

    def __repr__(self) -> str:
        return f"<MultiLease {list(self._leases.values())!r}>"


async def _extend_after_waiting(leases: Sequence[Lease]) -> None:
    """Restore the full TTL of each lease that aged during the wait for a later one."""
    waited_indexes = (
        index for index, lease in enumerate(leases) if get_controller(lease).has_waited
    )
    for lease in leases[: max(waited_indexes, default=0)]:
        await lease.extend()


async def _roll_back(
    scope: LeaseScope, controllers: list[LeaseController], error: BaseException
) -> None:
    """Not all were got: release the others as a single lock does that was not got."""
    if not can_await(error):
        for controller in controllers:
            controller.exit_scope()
            controller.schedule_release()
        return
    is_loss_cancellation = await scope.uncancel(error)
    for controller in controllers:
        controller.exit_scope()
    releases = start_releases(
        [controller for controller in controllers if not controller.is_finished]
    )
    if releases and isinstance(error, asyncio.CancelledError) and not is_loss_cancellation:
        await controllers[0].background.run_shielded(asyncio.wait(releases), "releasing")
    for controller in controllers:
        if is_loss_cancellation and controller.lost_reason is not None:
            raise controller.make_lost_error()
        controller.add_loss_note(error)


def _make_skipped_timeout_error(name: str, acquired_count: int, total_count: int) -> LockTimeout:
    """What the caller gets whose time was over before *name* had its turn."""
    return LockTimeout(
        f"Timed out acquiring lock {name!r}: wait_timeout was used up by the first "
        f"{acquired_count} of {total_count} locks",
        name=name,
        holder=None,
        ttl_left=None,
        waiters=0,
    )
