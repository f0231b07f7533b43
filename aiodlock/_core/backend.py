"""What the rooms above ask of a place where leases live."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, Protocol

from .errors import LockError, QuorumError, ServerUnreachable, WrongLockTypeError
from .tokens import Access, Ticket, parse_access, parse_value

NOT_A_LOCK: Final = "(a key that is not a lock)"
"""In place of what stands in a key that holds something else."""


class Acquisition:
    """One wish for one name, over all its tries, from the first request to the release.

    `is_shared`: several may hold the name, as the tail of the token says; `is_downgraded`: it is a
    writer that has downgraded. `release_pending`: its release was not answered in time, and goes on.

    `handed_over`: what a hand-over without an answer may have made of it; released with it.

    The store fills the rest. `was_sent`: an acquire has left (over a quorum: to a majority).
    `needs_release`: something of it may be on a server, or come there, so that it must be released.
    `backend_state` is for whatever else the store knows of it.
    """

    is_downgraded = False
    release_pending = False
    handed_over: Acquisition | None = None
    needs_release = False
    backend_state: Any = None

    def __init__(
        self, name: str, token: str, is_shared: bool = False, *, was_sent: bool = False
    ) -> None:
        self.name = name
        self.token = token
        self.is_shared = is_shared
        self.was_sent = was_sent


class LeaseRef(Protocol):
    """A grant, as the store knows it: `value` is what stands for it there."""

    acquisition: Acquisition
    value: str


class TicketAcquisition(Acquisition):
    """Of a lease that waits for whoever has its *ticket*."""

    def __init__(self, name: str, token: str, ticket: Ticket) -> None:
        super().__init__(name, token)
        self.ticket = ticket


class OnceAcquisition(Acquisition):
    """To make a result, unless another run did so: `CachedResultFound` comes out then."""


class Granted(NamedTuple):
    """The lock is ours until *deadline* at least (on our clock).

    `value` is what stands for it on any store, as `list_names.value_of` writes it; `fencing_token` is
    None over a quorum without fencing.
    """

    value: str
    fencing_token: int | None
    deadline: float


class Refused(NamedTuple):
    """Another holds the lock, for so many seconds more; without an end where that is None.

    `queue_position` is that in the queue (0 = head, more = behind it, -1 = not in it).
    """

    value: str
    ttl_left: float | None
    queue_position: int
    waiters: int
    is_guarded: bool = False
    """The lease has ended, but a PostgreSQL transaction that called `guard()` is still open."""


class NotOwned(NamedTuple):
    """This grant does not stand any more; `value` stands in the key (None: nothing)."""

    value: str | None


class HandOverRequest(NamedTuple):
    """The end of a lease that waits for so many ms as *ticket* from then on."""

    ticket: str
    ticket_ttl_ms: int


class OnceResult(NamedTuple):
    """The end of a run whose result is kept, for so many ms; it has something of this run only."""

    text: str
    ttl_ms: int


class Released(NamedTuple):
    """The answer to a release.

    `removed` says that the lock was ours until then; `value` stands in the key now; `was_retried`
    that an earlier copy of this release was never answered, so that it may have done the work.
    """

    removed: bool
    value: str | None
    was_retried: bool


class HolderRecord(NamedTuple):
    """Who holds, for so many seconds more (None: without an end).

    `value` is what the store has of it: its owner token and fencing token, or what another library
    wrote. `access` is None for a lock. `held_for` is in seconds, about; None: not to be told.
    """

    value: str
    ttl_left: float | None
    fencing_token: int | None
    access: Access | None
    held_for: float | None = None

    @classmethod
    def from_value(
        cls, value: str, ttl_left: float | None, now_us: int, *, is_downgraded: bool
    ) -> HolderRecord:
        """On a store whose fencing tokens are the time of their grant, or a little more."""
        parsed = parse_value(value)
        if parsed is None:
            return cls(value, ttl_left, None, None)
        access = "reading" if is_downgraded else parse_access(parsed.owner_token)
        age_us = now_us - parsed.fencing_token
        held_for = age_us / 1e6 if age_us >= 0 and parsed.fencing_token else None
        return cls(value, ttl_left, parsed.fencing_token or None, access, held_for)

    @property
    def owner_token(self) -> str:
        """The owner token: over a quorum, the same on every node."""
        parsed = parse_value(self.value)
        return parsed.owner_token if parsed else self.value


class WaiterRecord(NamedTuple):
    """Who waits: for how long it has, and still counts as alive (negative: it does not), in s."""

    token: str
    waited: float
    ttl_left: float


class LockSnapshot(NamedTuple):
    """What stands under a name, whatever it is locked as.

    `holders` begins with the first to end, `queue`, if that was asked for, with the first to come;
    there are more where `holder_count`, or `waiters`, is more. `foreign_type` is the type of a key that is
    in the lock's place.

    Over a quorum all of it is what a majority has, and `votes` is by node what stands there, or why
    that is not known; `undecided`: who does not answer could make a majority of what others have.
    """

    holders: tuple[HolderRecord, ...] = ()
    holder_count: int = 0
    queue: tuple[WaiterRecord, ...] = ()
    waiters: int = 0
    last_fencing_token: int | None = None
    foreign_type: str | None = None
    votes: Mapping[str, LockSnapshot | Exception] = MappingProxyType({})
    undecided: NoMajorityError | None = None
    guard_pids: tuple[int, ...] = ()
    """PostgreSQL processes that still guard a lease that has ended. Reported with the queue."""


def make_wrong_type_error(name: str) -> WrongLockTypeError:
    """*name* cannot be locked in the way that was asked for."""
    return WrongLockTypeError(
        f"a key of {name!r} holds something that is not a lock, or not one of this kind", name=name
    )


class TransientError(Exception):
    """This try brought no usable answer; a later one may. `__cause__` says what was seen."""

    def to_public_error(self, message: str, *, name: str) -> ServerUnreachable:
        """What the user gets when this was the last try: from what was seen, not from us."""
        error = ServerUnreachable(f"{message}: {self}", name=name)
        error.__cause__ = self.original_error
        return error

    @property
    def original_error(self) -> BaseException:
        """What was seen first."""
        return self.__cause__ or self


@contextlib.contextmanager
def translate_errors(message: str, *, name: str) -> Iterator[None]:
    """Raise a `TransientError` from the block as a public error that starts with `message`."""
    try:
        yield
    except TransientError as error:
        raise error.to_public_error(message, name=name) from error.original_error


class NoMajorityError(TransientError):
    """The nodes of a quorum did not decide; `nodes` is what each said."""

    def __init__(
        self, outcome: Literal["unreachable", "undecided"], nodes: Mapping[str, str]
    ) -> None:
        details = "; ".join(f"{node}: {response}" for node, response in nodes.items())
        super().__init__(f"the quorum is {outcome} ({details})")
        self.outcome = outcome
        self.nodes = nodes

    def to_public_error(self, message: str, *, name: str) -> QuorumError:
        error = QuorumError(f"{message}: {self}", name=name, outcome=self.outcome, nodes=self.nodes)
        error.__cause__ = self.original_error
        return error


class Waiter(Protocol):
    """Who is to be woken."""

    def wake(self) -> None:
        """Something changed: poll."""


class Backend(Protocol):
    """Where leases live.

    `acquire` and `extend` are one try, the others are repeated until answered; each is bounded by
    *within* seconds. `extend` raises nothing, for it has an answer for each lease.

    Raises:
        TransientError: Try again while there is time.
        NotAllowedError, WrongLockTypeError: Trying again is no use.
    """

    @property
    def has_queue(self) -> bool:
        """Whether waiters queue here: it is a `SupportsQueue` then."""

    @property
    def max_extend_batch(self) -> int:
        """How many leases, at most, one call extends."""

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, waiter_ttl_ms: int, timeout: float
    ) -> Granted | Refused: ...

    async def extend(
        self, leases: Sequence[LeaseRef], *, ttl_ms: int, timeout: float
    ) -> Sequence[float | NotOwned | LockError | TransientError]:
        """For each the new deadline, what stands in the key, or why that is not known."""

    async def release(
        self,
        acquisition: Acquisition,
        *,
        timeout: float,
        cooldown_until: float | None = None,
        retry: bool = True,
    ) -> Released:
        """Give up; repeated until answered, for *timeout* seconds in all, if it *retry*.

        Before *cooldown_until* (an instant on our clock) the name stays taken until then, by nobody.
        """

    async def inspect(
        self, name: str, *, timeout: float, include_waiters: bool = False
    ) -> LockSnapshot:
        """What stands under *name*, with the waiters one by one if *include_waiters*."""

    def remove_waiter(self, token: str) -> None:
        """*token* waits no longer: news of it changes nothing."""

    async def aclose(self) -> None:
        """Give back the connections; every task has ended."""


class SupportsQueue(Backend, Protocol):
    """A store in which waiters queue, and are handed the lock."""

    @property
    def is_subscribed(self) -> bool:
        """Whether messages reach our waiters now."""

    def add_waiter(self, token: str, waiter: Waiter) -> None:
        """Tell *waiter* what concerns *token*."""

    def subscribe(self, token: str) -> None:
        """Hear the messages of other clients, for as long as *token* waits."""


class SupportsDowngrade(Backend, Protocol):
    """A store that has readers and writers."""

    async def downgrade(self, acquisition: Acquisition, *, timeout: float) -> NotOwned | None:
        """A writer only reads from now on, if it holds; repeated until answered."""


class SupportsHandOver(Backend, Protocol):
    """A store that has tickets, or keeps results."""

    async def end_lease(
        self, lease: LeaseRef, request: HandOverRequest | OnceResult, *, timeout: float
    ) -> NotOwned | None:
        """End a grant by more than a release; repeated until answered."""


class SupportsGuard(Backend, Protocol):
    """A store that is in the user's own database."""

    async def guard(
        self, lease: LeaseRef, connection: object, *, timeout: float
    ) -> NotOwned | None:
        """Hold the next grant back until the transaction of *connection* ends, if this stands."""


class SupportsDiagnostics(Backend, Protocol):
    """A store that serves `ls`, `show` and `doctor` itself. On Redis they ask node by node."""

    def key_for(self, name: str) -> str:
        """Under what an operator finds *name* with the server's own tools."""

    async def list_names(self, name_prefix: str, *, timeout: float) -> Collection[str]:
        """Those that begin so, and are held or waited for; idle ones among them do no harm."""

    async def diagnose(self, *, ttl: float, timeout: float) -> Sequence[tuple[str, str]]:
        """What it promises to locks with that *ttl*, and what endangers them.

        Each is the id of a kind of finding in a `diagnostics.toml`, and what was seen.
        """


class BackendFactory(ABC):
    """One sort of store, as a user named it: by a URL, or by clients of his."""

    unsupported: Mapping[str, str] = {}
    """What it does not have, with the reason, for people.

    One of "reader", "writer", "semaphore", "ticket", "once", "hold_at_least" and "every".
    """

    @property
    @abstractmethod
    def address(self) -> str:
        """Where it is, for people: never a password."""

    @abstractmethod
    def create_backend(self, *, prefix: str, client_id: str, request_timeout: float) -> Backend:
        """The store, for the running event loop; it connects when it is first asked."""

    # An opener that keeps nothing but an address needs none of these.

    def reset(self) -> None:  # noqa: B027
        """Its event loop was closed under it: what is ours is made anew."""

    def after_fork(self) -> object:  # noqa: B027
        """In a forked child: what is the parent's, and must be kept from being closed."""

    async def aclose(self) -> None:  # noqa: B027
        """Close what is ours; its store is closed. It may be opened again."""
