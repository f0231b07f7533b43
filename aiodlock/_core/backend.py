"""The interface that every backend implements, and the records that it exchanges with the core.

`Backend` has the required operations, and each optional group of operations is a `Supports*` mixin.
A `BackendFactory` lists the features that its backend lacks, so that a client can reject them
before it has an event loop.
"""

from __future__ import annotations

import contextlib
import enum
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, Protocol

from .errors import (
    LockError,
    QuorumError,
    ServerUnreachable,
    UnsupportedFeatureError,
    WrongLockTypeError,
)
from .tokens import Access, Ticket, parse_access, parse_value

# The type of `Acquisition.backend_state`. The core never reads that state, so it omits the type
# argument. `typing.TypeVar` accepts a default only since Python 3.13.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    StateT = TypeVar("StateT", default=Any)
else:
    from typing import TypeVar

    StateT = TypeVar("StateT")

NOT_A_LOCK: Final = "(a key that is not a lock)"
"""The placeholder for the stored value when a lock's key holds other data."""


class Acquisition(Generic[StateT]):
    """State of one lock acquisition, from the first request through retries to release.

    The backend sets `was_sent`, `needs_release` and `backend_state`. The core sets the rest.

    Attributes:
        is_shared: The lock can have several holders, as the token's suffix indicates.
        is_downgraded: The holder is a writer that has downgraded to a reader.
        release_pending: The release timed out and is being retried in the background.
        handed_over: An acquisition that represents the ticket of an unconfirmed hand-over. The
            server may have stored that ticket, so a release must remove it too.
        was_sent: An acquire request was sent (on a quorum, to a majority of the nodes).
        needs_release: The server may have, or may still receive, state that must be released.
        backend_state: The backend's own data. None until the first request.
    """

    is_downgraded = False
    release_pending = False
    handed_over: Acquisition[StateT] | None = None
    needs_release = False
    backend_state: StateT | None = None

    def __init__(
        self, name: str, token: str, is_shared: bool = False, *, was_sent: bool = False
    ) -> None:
        self.name = name
        self.token = token
        self.is_shared = is_shared
        self.was_sent = was_sent

    def get_state(self) -> StateT:
        """Return `backend_state`, which must have been set by an earlier request."""
        assert self.backend_state is not None
        return self.backend_state


class LeaseRef(Protocol[StateT]):
    """A lease as a backend sees it. `value` identifies the lease on the server."""

    acquisition: Acquisition[StateT]
    value: str


class TicketAcquisition(Acquisition[StateT]):
    """An acquisition that adopts a handed-over lock by presenting its `ticket`."""

    def __init__(self, name: str, token: str, ticket: Ticket) -> None:
        super().__init__(name, token)
        self.ticket = ticket


class OnceAcquisition(Acquisition[StateT]):
    """An acquisition for `once()`. Acquiring raises `CachedResultFound` if a result exists."""


class Granted(NamedTuple):
    """A successful acquisition.

    Attributes:
        value: Identifies the lease on any backend, in the format of `tokens.format_value`.
        fencing_token: None on a quorum without fencing.
        deadline: The time on the local clock until which the lease is valid.
    """

    value: str
    fencing_token: int | None
    deadline: float


class Refused(NamedTuple):
    """An attempt that found the lock unavailable.

    Attributes:
        value: The value stored for the current holder.
        ttl_left: Seconds until the holder's lease expires, or None if it has no TTL.
        queue_position: The caller's position, where 0 is the head and -1 means not queued.
        waiters: The number of queued waiters.
    """

    value: str
    ttl_left: float | None
    queue_position: int
    waiters: int
    is_guarded: bool = False
    """The lease has ended, but a PostgreSQL transaction that called `guard()` is still open."""


class NotOwned(NamedTuple):
    """The lease no longer exists. `value` is the value now stored for the lock, if any."""

    value: str | None


class OnceResult(NamedTuple):
    """The serialized result of a `once()` call, unique to that call, and how long to cache it."""

    text: str
    ttl_ms: int


class Released(NamedTuple):
    """The response to a release.

    Attributes:
        removed: Whether this request removed the lease.
        value: The value now stored for the lock, if any.
        was_retried: Whether an earlier attempt got no response, and so may have removed the lease.
    """

    removed: bool
    value: str | None
    was_retried: bool


class HolderRecord(NamedTuple):
    """One holder of a lock, as stored on the server.

    Attributes:
        value: The owner token and fencing token, or the value that another library wrote.
        ttl_left: Seconds until the lease expires, or None if it has no TTL.
        fencing_token: None on a quorum without fencing, or if another library holds the lock.
        access: The access mode, or None for an exclusive lock.
        held_for: Approximate seconds since the acquisition, or None if unknown.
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
        """Build a record for a backend whose fencing tokens approximate the time of the grant."""
        parsed = parse_value(value)
        if parsed is None:
            return cls(value, ttl_left, None, None)
        access = "reading" if is_downgraded else parse_access(parsed.owner_token)
        age_us = now_us - parsed.fencing_token
        held_for = age_us / 1e6 if age_us >= 0 and parsed.fencing_token else None
        return cls(value, ttl_left, parsed.fencing_token or None, access, held_for)

    @property
    def owner_token(self) -> str:
        """The owner token, which is the same on every node of a quorum."""
        parsed = parse_value(self.value)
        return parsed.owner_token if parsed else self.value


class WaiterRecord(NamedTuple):
    """One entry in a lock's queue.

    Attributes:
        token: The waiter's owner token.
        waited: Seconds since the waiter joined the queue.
        ttl_left: Seconds for which the entry stays valid without a poll. Negative once expired.
    """

    token: str
    waited: float
    ttl_left: float


class LockSnapshot(NamedTuple):
    """The state of a lock of any type. On a quorum, the state that a majority agrees on.

    Attributes:
        holders: The holders, earliest expiry first. May be truncated.
        holder_count: The total number of holders.
        queue: The waiters in order of arrival, if requested. May be truncated.
        waiters: The total number of waiters.
        last_fencing_token: The most recently issued fencing token, if known.
        foreign_type: The data type of the lock's key, if it holds something other than a lock.
        votes: The snapshot or error from each node of a quorum, by address.
        undecided: Set if the nodes that did not respond could give a holder the majority.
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
    """Build the error for a key that holds other data or a different type of lock."""
    return WrongLockTypeError(
        f"The key for lock {name!r} holds other data or a different type of lock; use another name",
        name=name,
    )


class TransientError(Exception):
    """A request failed, but a retry may succeed. `__cause__` is the underlying error, if any."""

    def to_public_error(self, message: str, *, name: str) -> ServerUnreachable:
        """Convert to the error that the user sees when no more retries will be made."""
        error = ServerUnreachable(f"{message}: {self}", name=name)
        error.__cause__ = self.original_error
        return error

    @property
    def original_error(self) -> BaseException:
        """The underlying error, or this error if there is none."""
        return self.__cause__ or self


@contextlib.contextmanager
def translate_errors(message: str, *, name: str) -> Iterator[None]:
    """Raise a `TransientError` from the block as a public error that starts with `message`."""
    try:
        yield
    except TransientError as error:
        raise error.to_public_error(message, name=name) from error.original_error


class NoMajorityError(TransientError):
    """The nodes of a quorum reached no majority. See `QuorumError` for the attributes."""

    def __init__(
        self, outcome: Literal["unreachable", "undecided"], nodes: Mapping[str, str]
    ) -> None:
        details = "; ".join(f"{node}: {response}" for node, response in nodes.items())
        summary = (
            "too few nodes of the quorum responded"
            if outcome == "unreachable"
            else "the quorum is undecided"
        )
        super().__init__(f"{summary} ({details})")
        self.outcome = outcome
        self.nodes = nodes

    def to_public_error(self, message: str, *, name: str) -> QuorumError:
        error = QuorumError(f"{message}: {self}", name=name, outcome=self.outcome, nodes=self.nodes)
        error.__cause__ = self.original_error
        return error


class NameListing(NamedTuple):
    """The result of `list_names()`.

    Attributes:
        names: The matching names, sorted. May include locks that are idle.
        is_truncated: Whether more names match than the limit allows.
        errors: The error of each node that could not be listed, by address.
    """

    names: Sequence[str]
    is_truncated: bool
    errors: Mapping[str, str]


class Observation(NamedTuple):
    """The result of one diagnostic check.

    Attributes:
        id: The id of an entry in a `diagnostics.toml`, or the name of the check if it passed.
        text: What was observed.
        address: The node that was checked. "" means the quorum as a whole, and None means the
            backend's own address.
    """

    id: str
    text: str
    address: str | None = None


class Diagnosis(NamedTuple):
    """The result of `diagnose()`.

    Attributes:
        observations: The results of the checks, in display order.
        is_reachable: Whether enough nodes responded to grant a lock.
        includes_latency: Whether the checks cover latency. If not, the caller measures it.
    """

    observations: Sequence[Observation]
    is_reachable: bool = True
    includes_latency: bool = False

    @classmethod
    def from_results(cls, results: Iterable[tuple[str, str]]) -> Diagnosis:
        """Build a diagnosis from `(id, text)` pairs that concern the whole backend."""
        return cls([Observation(finding_id, text) for finding_id, text in results])


class Waiter(Protocol):
    """The recipient of wake-up notifications for one acquisition."""

    def wake(self) -> None:
        """Poll the server, because the state of the lock has changed."""


class Backend(ABC, Generic[StateT]):
    """The lock operations of one type of server, bound to one event loop.

    `acquire` and `extend` make one attempt. The other methods retry until the server responds. Each
    call takes at most `timeout` seconds.

    Raises:
        TransientError: There was no usable response. The caller may retry.
        NotAllowedError: The server denied a required command.
        WrongLockTypeError: The key holds other data or a different type of lock.
    """

    @property
    @abstractmethod
    def max_extend_batch(self) -> int:
        """The maximum number of leases in one call to `extend`."""

    @abstractmethod
    async def acquire(
        self, acquisition: Acquisition[StateT], *, ttl_ms: int, waiter_ttl_ms: int, timeout: float
    ) -> Granted | Refused:
        """Try to acquire the lock. If refused, stay queued for `waiter_ttl_ms` where supported."""

    @abstractmethod
    async def extend(
        self, leases: Sequence[LeaseRef[StateT]], *, ttl_ms: int, timeout: float
    ) -> Sequence[float | NotOwned | LockError | TransientError]:
        """Extend leases. Return a new deadline, `NotOwned` or an error for each; never raise."""

    @abstractmethod
    async def release(
        self,
        acquisition: Acquisition[StateT],
        *,
        timeout: float,
        cooldown_until: float | None = None,
        retry: bool = True,
    ) -> Released:
        """Release the lock or leave its queue. Make only one attempt if `retry` is false.

        Nobody can acquire the lock before `cooldown_until`, a time on the local clock.
        """

    @abstractmethod
    async def force_release(
        self, name: str, token: str, *, is_shared: bool, timeout: float
    ) -> Released:
        """Remove a holder or waiter, even one of another client, without notifying it.

        `token` is the owner token to remove. For a cooldown or another library's lock, pass the
        whole stored value instead. A failed request is not repeated after this method returns.
        """

    @abstractmethod
    async def inspect(
        self, name: str, *, timeout: float, include_waiters: bool = False
    ) -> LockSnapshot:
        """Return the state of a lock, with a record for each waiter if `include_waiters`."""

    @abstractmethod
    def key_for(self, name: str) -> str:
        """Return the key or path under which the server's own tools show the lock."""

    @abstractmethod
    async def list_names(self, pattern: str, *, limit: int, timeout: float) -> NameListing:
        """List up to `limit` locks that match the shell-style `pattern`.

        Raises:
            TransientError: The server, or a majority of the nodes, did not respond in time.
        """

    @abstractmethod
    async def diagnose(self, *, ttl: float, timeout: float) -> Diagnosis:
        """Check whether the server is safe for locks with the given `ttl`.

        The Redis and quorum backends ignore `timeout`. They return partial results after at most
        15 s plus one request timeout.
        """

    @abstractmethod
    def remove_waiter(self, token: str) -> None:
        """Stop delivering notifications for an owner token."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the connections and wait for all of the backend's tasks to end."""


class SupportsQueue(Backend[StateT]):
    """A backend that queues waiters and notifies them when it is their turn."""

    @property
    @abstractmethod
    def is_subscribed(self) -> bool:
        """Whether notifications currently reach this client's waiters."""

    @abstractmethod
    def add_waiter(self, token: str, waiter: Waiter) -> None:
        """Wake `waiter` whenever there is a notification for `token`."""

    @abstractmethod
    def subscribe(self, token: str) -> None:
        """Receive notifications from other clients for as long as `token` is waiting."""


class SupportsDowngrade(Backend[StateT]):
    """A backend that implements `Feature.READ_WRITE`."""

    @abstractmethod
    async def downgrade(
        self, acquisition: Acquisition[StateT], *, timeout: float
    ) -> NotOwned | None:
        """Turn a write lock into a read lock, if it is still held."""


class SupportsHandOver(Backend[StateT]):
    """A backend that implements `Feature.HAND_OVER`."""

    @abstractmethod
    async def hand_over(
        self, lease: LeaseRef[StateT], ticket: str, *, ttl_ms: int, timeout: float
    ) -> NotOwned | None:
        """If the lease is still held, replace it with a ticket that is valid for `ttl_ms`."""


class SupportsResults(Backend[StateT]):
    """A backend that implements `Feature.ONCE`."""

    @abstractmethod
    async def store_result(
        self, lease: LeaseRef[StateT], result: OnceResult, *, timeout: float
    ) -> NotOwned | None:
        """If the lease is still held, atomically cache the result and release the lock."""


class SupportsGuard(Backend[StateT]):
    """A backend that implements `Feature.GUARD`."""

    @abstractmethod
    async def guard(
        self, lease: LeaseRef[StateT], connection: object, *, timeout: float
    ) -> NotOwned | None:
        """If the lease is still held, block the next grant until the open transaction ends."""


class Feature(enum.Enum):
    """A feature that not every backend supports."""

    READ_WRITE = enum.auto()
    SEMAPHORE = enum.auto()
    HAND_OVER = enum.auto()
    ONCE = enum.auto()
    COOLDOWN = enum.auto()
    GUARD = enum.auto()


GUARD_UNSUPPORTED_REASON: Final = (
    "it requires locks in PostgreSQL; protect the write with aiodlock.fencing.SqlFence instead"
)


class BackendFactory(ABC):
    """The configuration of a backend. Outlives event loops and forks."""

    unsupported: Mapping[Feature, str] = {}
    """The features that the backend lacks, each with the reason and an alternative."""

    def require(self, feature: Feature, operation: str) -> None:
        """Raise `UnsupportedFeatureError`, naming `operation`, if the backend lacks `feature`."""
        if feature in self.unsupported:
            raise UnsupportedFeatureError(
                f"{operation} is not supported by this backend: {self.unsupported[feature]}"
            )

    @property
    @abstractmethod
    def address(self) -> str:
        """The server's address for use in messages. Never includes a password."""

    @abstractmethod
    def create_backend(self, *, prefix: str, client_id: str, request_timeout: float) -> Backend:
        """Create a backend for the running event loop. It connects on its first request."""

    # A factory that holds only an address does not need to override these.

    async def detect_cluster(self, *, timeout: float) -> BackendFactory | None:
        """Return a factory for the whole cluster if this one addresses only one of its nodes."""
        return None

    def reset(self) -> None:  # noqa: B027
        """Replace the resources that the factory owns, after their event loop was closed."""

    def after_fork(self) -> object:  # noqa: B027
        """Return the parent's resources, which a forked child must keep alive and never close."""

    async def aclose(self) -> None:  # noqa: B027
        """Close the factory's resources, after its backend is closed. The factory stays usable."""
