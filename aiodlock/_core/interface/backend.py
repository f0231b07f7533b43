"""The interface that every backend implements, and the data types that it uses.

`Backend` defines the required operations. Each group of optional operations is defined by a
`Supports*` mixin. A `BackendFactory` lists the features that its backend does not support, so that
a client can reject a call to such a feature even before an event loop is running.
"""

from __future__ import annotations

import enum
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Protocol

from ..base import clock
from ..errors import (
    LeaseLostError,
    LockError,
    LostReason,
    TransientError,
    UnsupportedFeatureError,
    WrongLockTypeError,
)
from .credentials import Credentials
from .records import Diagnosis, GraceStatus, LockSnapshot, NameListing
from .tokens import HandOverTicket

# `StateT` is the type of `Acquisition.backend_state`. It defaults to `Any` so that code outside the
# backends can omit the type argument. The `TypeVar` comes from `typing_extensions` because
# `typing.TypeVar` does not accept a default before Python 3.13.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    StateT = TypeVar("StateT", default=Any)
else:
    from typing import TypeVar

    StateT = TypeVar("StateT")

NOT_A_LOCK: Final = "(a key that is not a lock)"
"""The text shown in place of the holder when a lock's key contains unrelated data."""


class Acquisition(Generic[StateT]):
    """The state of one lock acquisition, from its first request until its release.

    The backend sets `was_sent`, `needs_release` and `backend_state`. The code in `_core` sets the
    other attributes.

    Attributes:
        is_shared: Whether the lock can have several holders at once.
        is_copy: Whether this is a copy made for the `max_stall` thread, which extends the lease
            while the application's event loop is blocked.
        is_downgraded: Whether this was a write lock that has been downgraded to a read lock.
        handed_over: A second `Acquisition`, set by `Lease.hand_over`, that has the owner token of
            the hand-over ticket. Even if the hand-over fails, the server may already have stored
            that token as the lock's owner, so a release must try both tokens.
        was_sent: Whether an acquire request was sent. With Redlock, this is true only if the
            request was sent to a majority of the nodes.
        needs_release: Whether the server may have a lease or queue entry to clean up. Also true if
            a request that is still in flight could create one.
        backend_state: Private data of the backend. None until the first request.
    """

    is_copy = False
    is_downgraded = False
    handed_over: Acquisition[StateT] | None = None
    needs_release = False
    backend_state: StateT | None = None

    def __init__(self, name: str, token: str, is_shared: bool = False) -> None:
        self.name = name
        self.token = token
        self.is_shared = is_shared
        self.was_sent = False

    def get_backend_state(self) -> StateT:
        """Return `backend_state`, which must have been set by an earlier request."""
        assert self.backend_state is not None
        return self.backend_state


class LeaseRef(Protocol[StateT]):
    """The lease attributes that a backend needs. `value` identifies the lease on the server."""

    acquisition: Acquisition[StateT]
    value: str

    @property
    def deadline(self) -> float:
        """The time on the local clock until which the lease is valid."""

    @property
    def is_needed(self) -> bool:
        """True until the lease expires, is released or is lost. A block can outlast its client."""


class TicketAcquisition(Acquisition[StateT]):
    """An acquisition that takes over a lock with a ticket from `Lease.hand_over`."""

    def __init__(self, name: str, token: str, ticket: HandOverTicket) -> None:
        super().__init__(name, token)
        self.ticket = ticket


class OnceAcquisition(Acquisition[StateT]):
    """An acquisition for `LockClient.once`.

    If a result is already cached, `Backend.acquire` raises `CachedResultFound`.

    A release means that the call has ended without a result, often because of its caller's
    deadline. The oldest waiter is then the closest to its own deadline, so in arrival order, every
    later run could be cancelled too. `Backend.release` therefore passes the lock to the newest
    waiter. The exception is a waiter that is older than this call, and so has proved more patient.
    """

    def __init__(self, name: str, token: str) -> None:
        super().__init__(name, token)
        self._created_at = clock.now()

    @property
    def age_ms(self) -> int:
        """How long ago the call began."""
        return clock.to_milliseconds(clock.now() - self._created_at)


class Granted(NamedTuple):
    """The response to an attempt that acquired the lock.

    Attributes:
        value: The string that identifies the lease, as built by `tokens.format_lock_value`.
        fencing_token: The lease's fencing token, or None for Redlock with `fencing=False`.
        deadline: The time on the local clock until which the lease is valid.
    """

    value: str
    fencing_token: int | None
    deadline: float


class Refused(NamedTuple):
    """The response to an attempt that found the lock unavailable.

    Attributes:
        value: The value stored for the current holder.
        ttl_left: Seconds until the holder's lease expires, or None if it has no TTL.
        queue_position: The caller's position in the queue, starting at 0. -1 if it is not queued.
        waiters: The number of queued waiters.
    """

    value: str
    ttl_left: float | None
    queue_position: int
    waiters: int
    is_guarded: bool = False
    """True if the lease has ended, but a transaction that called `Lease.guard` is still open."""
    is_grace_period: bool = False
    """True if a `failover_grace` period is in effect. It ends in `ttl_left` seconds."""
    ends_with_session: bool = False
    """True if the server frees the lock when the holder's session ends, even without a TTL."""


class NotOwned(NamedTuple):
    """The response when the caller's lease no longer exists on the server.

    `value` is what the server now stores for the lock (such as another holder's lease), or None.
    """

    value: str | None


class OnceResult(NamedTuple):
    """The serialized result of a `LockClient.once` function, and how long to cache it.

    `text` starts with `<fencing token>/`, so two runs of the function never have the same `text`.
    """

    text: str
    ttl_ms: int


class ReleaseResult(NamedTuple):
    """The response to a release request.

    Attributes:
        removed: Whether this request removed the lease.
        value: The value now stored for the lock, if any.
        was_retried: Whether the request was repeated because an earlier attempt got no response.
            That earlier attempt may have removed the lease.
    """

    removed: bool
    value: str | None
    was_retried: bool


def make_wrong_type_error(name: str) -> WrongLockTypeError:
    """Build the error for a lock whose key holds other data or a different type of lock."""
    return WrongLockTypeError(
        f"The key for lock {name!r} contains unrelated data or a different type of lock. "
        "Use one name and one type of lock for each resource.",
        name=name,
    )


def make_invalid_ticket_error(ticket: HandOverTicket, current_value: str) -> LeaseLostError:
    """Build the error for a hand-over ticket that the lock no longer stores."""
    name = ticket.name
    token = ticket.fencing_token
    if ticket.is_adopted_by(current_value):
        return LeaseLostError(name=name, fencing_token=token, reason=LostReason.ADOPTED)
    message = (
        f"Lost the lease on {name!r} (fencing token {token}): the server no longer has the "
        "hand-over ticket (likely causes: it expired, or was already used)"
    )
    return LeaseLostError(message, name=name, fencing_token=token, reason=LostReason.EXPIRED)


class AcquireLimits(NamedTuple):
    """How much load one client's acquisitions may put on a backend. The core enforces the limits.

    Attributes:
        requests: The maximum number of concurrent calls to `Backend.acquire` for one shard. It
            applies separately to first requests and to repeated requests.
        waiters_per_lock: The maximum number of acquisitions that compete for one lock on the
            server. Further acquisitions wait in the client. This is also the maximum number of
            concurrent background releases.
        waiter_budget: The number of such acquisitions that all locks share, if several are busy.
    """

    requests: int
    waiters_per_lock: int
    waiter_budget: int = sys.maxsize


class Waiter(Protocol):
    """An object that the backend notifies when a waiting acquisition should try again."""

    def wake(self) -> None:
        """Tell the waiter to poll the server now, because the lock's state may have changed."""


class Backend(ABC, Generic[StateT]):
    """The lock operations of one type of server, bound to one event loop.

    `acquire` and `extend` make one attempt. The other operations retry until the server responds or
    time runs out. `timeout` is the time limit in seconds for the whole operation, including any
    retries.

    Raises:
        TransientError: There was no usable response. The caller may retry.
        PermissionDeniedError: The server denied a required command.
        WrongLockTypeError: The key holds other data or a different type of lock.
    """

    on_leases_in_doubt: Callable[[], None] | None = None
    """If set, the backend calls this when the server may have lost its leases."""

    iter_leases: Callable[[], Iterator[LeaseRef[StateT]]] | None = None
    """If set, this yields the client's leases, including lost ones that are not yet released."""

    has_timestamp_tokens = False
    """Whether a fencing token is the time of its grant on one server's clock, in microseconds."""

    @property
    def is_connecting(self) -> bool:
        """Whether requests are waiting for a connection that is still being opened."""
        return False

    @property
    @abstractmethod
    def max_extend_batch(self) -> int:
        """The maximum number of leases in one call to `extend`."""

    @property
    @abstractmethod
    def acquire_limits(self) -> AcquireLimits:
        """The limits on this client's concurrent acquisitions."""

    def get_shard(self, name: str) -> str:
        """Return an ID for the shard (server) that stores a lock, or "" if locks are not sharded.

        The client limits concurrent requests separately for each shard, so that an unresponsive
        shard cannot delay requests to the others.
        """
        return ""

    def measure_grace_period(self, name: str, since: float) -> float:
        """Return the seconds of the latest default grace period of a lock's server after `since`.

        This includes the part that is still to come. It does not count toward `wait_timeout`,
        because a timeout would tell the caller that someone else holds the lock.
        """
        return 0.0

    def copy_acquisition(self, original: Acquisition[StateT]) -> Acquisition[StateT]:
        """Copy another backend instance's acquisition, so that this backend can extend the lease.

        With `max_stall`, a background thread uses the copy to extend the lease while the holder's
        event loop is blocked. `original` belongs to the holder's thread, so this method must read
        only those of its attributes that never change.
        """
        copy: Acquisition[StateT] = Acquisition(original.name, original.token, original.is_shared)
        copy.is_copy = True
        return copy

    @abstractmethod
    async def acquire(
        self, acquisition: Acquisition[StateT], *, ttl_ms: int, waiter_ttl_ms: int, timeout: float
    ) -> Granted | Refused:
        """Make one attempt to acquire the lock.

        If the lock is unavailable and the backend has a queue, the caller is added to the queue.
        Its entry expires after `waiter_ttl_ms`.

        Raises:
            NewServerError: The default grace period is in effect.
        """

    @abstractmethod
    async def extend(
        self, leases: Sequence[LeaseRef[StateT]], *, ttl_ms: int, timeout: float
    ) -> Sequence[float | NotOwned | LockError | TransientError]:
        """Extend several leases, and return one result for each.

        A result is the lease's new deadline, `NotOwned`, or an error. Errors are returned, not
        raised. The server must check the owner, so that another holder's lease is never changed.
        """

    @abstractmethod
    async def release(
        self,
        acquisition: Acquisition[StateT],
        *,
        timeout: float,
        cooldown_until: float | None = None,
        retry: bool = True,
    ) -> ReleaseResult:
        """Release the lock, or leave its queue if the lock was not acquired.

        If `cooldown_until` is given, nobody can acquire the lock before that time on the local
        clock. If `retry` is false, the request is sent only once. An acquire request that is still
        in the network must not take the lock after this.
        """

    @abstractmethod
    async def force_release(
        self, name: str, token: str, *, is_shared: bool, timeout: float
    ) -> ReleaseResult:
        """Forcibly remove a holder or waiter, without notifying its client.

        `token` is the owner token to remove. For a cooldown, or for a lock that another library
        created, pass the whole stored value instead. If the request fails, the backend does not
        keep retrying it in the background.
        """

    @abstractmethod
    async def inspect(
        self, name: str, *, timeout: float, include_waiters: bool = False
    ) -> LockSnapshot:
        """Return the state of a lock. Also list its waiters if `include_waiters` is true."""

    async def inspect_grace(self, *, timeout: float) -> GraceStatus | None:
        """Return the grace period status, or None if no client has used `failover_grace`."""
        return None

    @abstractmethod
    def get_storage_key(self, name: str) -> str:
        """Return the key or path that stores the lock, for use with tools such as redis-cli."""

    @abstractmethod
    async def list_names(self, pattern: str, *, limit: int, timeout: float) -> NameListing:
        """List up to `limit` locks that match the shell-style `pattern`.

        Raises:
            TransientError: The server, or a majority of the nodes, did not respond in time.
        """

    @abstractmethod
    async def diagnose(self, *, ttl: float, timeout: float) -> Diagnosis:
        """Check whether the server is safe for locks with the given `ttl`.

        The Redis and Redlock backends ignore `timeout`. Instead, they limit their checks to 15 s
        plus `request_timeout`, or longer if the URL sets `socket_connect_timeout`. If time runs
        out, they return the results collected so far.
        """

    def remove_waiter(self, token: str) -> None:
        """Stop delivering notifications for an owner token. Does nothing without a queue."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the connections and wait for all of the backend's tasks to end."""


class SupportsQueue(Backend[StateT]):
    """A backend that queues waiters and notifies them when it is their turn."""

    pipelines_requests = False
    """Whether the requests for a lock share one connection, so that they arrive in order."""

    updates_queue_entry = False
    """Whether each `acquire` sets the TTL of the caller's queue entry, or with 0 removes it."""

    notifies_every_waiter = False
    """Whether `acquire` starts a watch, so that a waiter is notified even without `subscribe`."""

    def __init__(self) -> None:
        self._waiters: dict[str, Waiter] = {}  # Keyed by owner token.

    @property
    @abstractmethod
    def is_subscribed(self) -> bool:
        """Whether this client currently listens for notifications."""

    @property
    def misses_notifications(self) -> bool:
        """Whether there is evidence that the holders' notifications do not reach this client."""
        return False

    def add_waiter(self, token: str, waiter: Waiter) -> None:
        """Wake `waiter` whenever a notification arrives for the owner token `token`."""
        self._waiters[token] = waiter

    def remove_waiter(self, token: str) -> None:
        self._waiters.pop(token, None)

    def subscribe(self, token: str, name: str) -> None:
        """Subscribe to notifications for the lock `name`, until `remove_waiter(token)`.

        Does nothing by default, for the backends whose `acquire()` already starts a watch.
        """


class SupportsDowngrade(Backend[StateT]):
    """A backend that can downgrade a write lock to a read lock.

    Every backend that supports read-write locks (`Feature.READ_WRITE`) must implement this class.
    """

    @abstractmethod
    async def downgrade(
        self, acquisition: Acquisition[StateT], *, timeout: float
    ) -> NotOwned | None:
        """Turn a write lock into a read lock, if it is still held."""


class SupportsHandOver(Backend[StateT]):
    """A backend that can hand a held lock over to another process (`Feature.HAND_OVER`)."""

    @abstractmethod
    async def hand_over(
        self, lease: LeaseRef[StateT], ticket: str, *, ttl_ms: int, timeout: float
    ) -> NotOwned | None:
        """End `lease`, and reserve the lock so that another process can adopt it with `ticket`.

        The reservation lasts `ttl_ms` milliseconds. Returns `NotOwned` if `lease` no longer holds
        the lock. Sets `lease.acquisition.needs_release` to whether an acquire request is still
        unanswered.
        """


class SupportsResultCache(Backend[StateT]):
    """A backend that can cache the results of `once()` (`Feature.ONCE`)."""

    @abstractmethod
    async def store_result(
        self, lease: LeaseRef[StateT], result: OnceResult, *, timeout: float
    ) -> NotOwned | None:
        """If the lease is still held, atomically cache the result and release the lock.

        Sets `lease.acquisition.needs_release` to whether an acquire request is still unanswered.
        """

    @abstractmethod
    async def discard_result(self, name: str, fencing_token: int, *, timeout: float) -> None:
        """Discard the cached result, if the run with this fencing token produced it.

        Checking the token prevents a delayed or repeated request from discarding a newer result.
        """


class SupportsTransactionGuard(Backend[StateT]):
    """A backend that can keep a lock held until a database transaction ends (`Feature.GUARD`)."""

    @abstractmethod
    def build_guard_statement(
        self, lease: LeaseRef[StateT], placeholders: Sequence[str]
    ) -> tuple[str, tuple[object, ...]]:
        """Return the SQL statement for `guard_transaction` to run, and its parameters.

        Does no I/O, and may be called from any thread. `placeholders` contains the database
        driver's markers for query parameters, such as `$1` or `%s`.
        """

    @abstractmethod
    async def guard_transaction(
        self, lease: LeaseRef[StateT], connection: object, *, timeout: float
    ) -> NotOwned | None:
        """Prevent other clients from acquiring the lock until `connection`'s transaction ends.

        Returns `NotOwned` if the lease is no longer held.
        """


class Feature(enum.Enum):
    """A feature that not every backend supports."""

    READ_WRITE = enum.auto()
    SEMAPHORE = enum.auto()
    HAND_OVER = enum.auto()
    ONCE = enum.auto()
    COOLDOWN = enum.auto()
    GUARD = enum.auto()


GUARD_UNSUPPORTED_REASON: Final = (
    "the locks must be stored in PostgreSQL. With other backends, use aiodlock.fencing.SqlFence "
    "to protect your writes."
)


class BackendFactory(ABC):
    """Stores a backend's configuration, and creates a backend for each event loop.

    A factory remains usable after its event loop is closed or the process forks.
    """

    unsupported: Mapping[Feature, str] = {}
    """Maps each unsupported feature to a message that gives the reason and an alternative."""

    connect_timeout: float | None = None
    """The connect timeout in seconds, if the user has set one."""

    connect_timeout_option = "connect_timeout"
    """The name of the URL parameter that sets `connect_timeout`."""

    failover_grace: float | None = None
    """The client's `failover_grace` option in seconds. No lease may have a longer TTL."""

    has_default_grace = True
    """False if `failover_grace` is 0. Only the Redis backend has a default grace period."""

    plain_keys = False
    """The client's `plain_keys` option: whether the key of each lock is exactly its name."""

    def enable_plain_keys(self) -> None:
        """Set `plain_keys`, or raise `UnsupportedFeatureError` if the backend lacks it."""
        raise UnsupportedFeatureError("'plain_keys' requires Redis or Valkey. Remove the option.")

    def enable_failover_grace(self, seconds: float) -> None:
        """Set `failover_grace`, or raise `UnsupportedFeatureError` if the backend lacks it."""
        raise UnsupportedFeatureError(
            "'failover_grace' is not supported by this backend. Remove the option, or use a single "
            "Redis server or Sentinel. The 'Safety guarantees' page of the documentation "
            "explains how this backend handles server failures."
        )

    def check_ttl(self, ttl: float) -> float:
        """Return `ttl`, or raise `ValueError` if it is longer than `failover_grace`."""
        if self.failover_grace is not None and ttl > self.failover_grace:
            raise ValueError(
                f"ttl must be at most failover_grace ({self.failover_grace:g} s); got {ttl:g} s. "
                "A longer lease could outlast the grace period. Lower ttl, or increase "
                "failover_grace on every client."
            )
        return ttl

    def check_feature_supported(self, feature: Feature, operation: str) -> None:
        """Raise `UnsupportedFeatureError` for `operation` if `feature` is not supported."""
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

    def use_credentials(self, credentials: Credentials) -> None:
        """Log in with `credentials` instead of the URL's password. Call this before first use."""
        raise NotImplementedError

    def copy_for_stall_guard(self) -> BackendFactory | None:
        """Return a factory for the same server that another thread can use. Does not connect.

        The copy is for the guard of the backend that this factory created last.

        Returns None if the server is an in-process fakeredis server. The client then accepts the
        `max_stall` option but ignores it.

        Raises:
            UnsupportedFeatureError: The backend does not support `max_stall`.
        """
        raise UnsupportedFeatureError(
            "max_stall is not supported by this backend: it requires Redis or PostgreSQL. Remove "
            "this option. To keep blocking code from causing a lease to expire, run the code with "
            "run_in_thread() or increase 'ttl'."
        )

    # The following methods are optional. By default, they do nothing.

    def recreate_resources(self) -> None:  # noqa: B027
        """Recreate any resources that are tied to a closed event loop or to the parent process."""

    def take_ownership(self) -> None:  # noqa: B027 - only Redis accepts the user's own clients
        """Make `aclose` also close the connections of any client that the user supplied."""

    def detach_inherited_resources(self) -> object:  # noqa: B027
        """Return the resources that this forked process inherited from its parent.

        The caller must keep a reference to them and never close them, because the parent process is
        still using them.
        """

    async def aclose(self) -> None:  # noqa: B027
        """Close the factory's resources. Call this after closing the backend.

        The factory can still create new backends afterward.
        """
