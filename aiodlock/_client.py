"""What every lock is made from."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import os
import socket
import types
import weakref
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, ParamSpec, Self, TypeVar, Unpack

from . import _backends
from ._core import clock, tokens
from ._core.backend import BackendFactory, Feature
from ._core.events import EventDispatcher, Observer, validate_observer
from ._core.lease import Lease
from ._core.lock import AcquireContextManager, Lock
from ._core.options import (
    UNSET,
    Backoff,
    LockOptions,
    ResolvedOptions,
    SharedLockOptions,
    Unset,
    resolve_wait_timeout,
)
from ._core.policy import EXCLUSIVE_POLICY
from ._core.runtime import SCOPE_EXIT_TIMEOUT_S, ClientRuntime
from ._core.tasks import (
    can_await,
    get_current_task_or_none,
    get_running_loop_or_none,
    wait_shielded,
)
from ._core.tokens import Ticket
from ._core.validation import (
    validate_hold_at_least,
    validate_label,
    validate_name,
    validate_on_lost,
    validate_prefix,
    validate_reentrant,
    validate_seconds,
    validate_stable_name,
    validate_ttl,
    validate_wait_timeout,
)
from ._recipes.adoption import AdoptionPolicy
from ._recipes.decorators import ResultNameTemplate, make_decorator
from ._recipes.election import Election
from ._recipes.job import JobRunner, validate_async_function, validate_retry
from ._recipes.json_types import validate_return_type
from ._recipes.multi_lock import MultiLock
from ._recipes.once import ONCE_POLICY, OnceRunner
from ._recipes.partition.group import PartitionGroup
from ._recipes.partition.member import PartitionMember
from ._recipes.partition.partitioner import Partitioner
from ._recipes.reentrant import REENTRANT_POLICY
from ._recipes.shared_lock import (
    READ_POLICY,
    WRITE_POLICY,
    ReadLock,
    Semaphore,
    WriteLock,
    validate_permits,
)

if TYPE_CHECKING:
    from redis.asyncio import Redis, RedisCluster

_P = ParamSpec("_P")
_T = TypeVar("_T")

_log = logging.getLogger("aiodlock")

# What closing may take beside its requests: bodies that are told to leave.
_CLOSE_TIMEOUT_S: Final = SCOPE_EXIT_TIMEOUT_S + 1.0


class LockClient:
    """Makes locks on one Redis or Valkey, over two connections however many there are.

    `from_url` also takes PostgreSQL, etcd and ZooKeeper. Where a method counts script calls,
    it speaks of Redis.

    Constructing needs no running event loop: the client binds to the loop of its first await.
    `async with client` closes it at the end; it may then be entered again, in another loop too.

    Args:
        redis: A `redis.asyncio.Redis` (also of Sentinel's `master_for`) or `RedisCluster` of
            yours, which stays yours to close. `BackendFactory` is private: `from_url` and `quorum`
            pass one.
        prefix: What every key and channel begins with; at most 128 bytes, without `{` and `}`.
        ttl: Seconds that a lease lasts unless it is extended; at least 0.01.
        wait_timeout: Seconds that acquiring may take; None: for ever; 0: one request.
        request_timeout: Seconds that one request may take; at least 0.001.
        label: Shown to people as the first part of a holder; 1 to 64 of `[A-Za-z0-9._-]`.
            Default: host name and process id.
        observer: An `Observer` of yours, told what happens to each lock. Default: nobody is.

    Raises:
        TypeError, ValueError: An argument is not what is allowed.
    """

    def __init__(
        self,
        redis: Redis | RedisCluster | BackendFactory,
        *,
        prefix: str = "aiodlock:",
        ttl: float = 30.0,
        wait_timeout: float | None = None,
        request_timeout: float = 2.0,
        label: str | None = None,
        observer: Observer | None = None,
    ) -> None:
        self._factory = _make_backend_factory(redis)
        self._prefix = validate_prefix(prefix)
        self._ttl = validate_ttl("ttl", ttl)
        self._wait_timeout = validate_wait_timeout(wait_timeout)
        self._request_timeout = validate_seconds(
            "request_timeout", request_timeout, minimum=0.001, maximum=clock.MAX_TTL_S
        )
        self._label = None if label is None else validate_label(label)
        self._dispatcher = EventDispatcher(validate_observer(observer))
        self._runtime: ClientRuntime | None = None
        self._close_task: asyncio.Task[None] | None = None
        self._is_closed = False
        _clients.add(self)

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        prefix: str = "aiodlock:",
        ttl: float = 30.0,
        wait_timeout: float | None = None,
        request_timeout: float = 2.0,
        label: str | None = None,
        observer: Observer | None = None,
    ) -> Self:
        """Create a client that owns its connections. The URL scheme selects the backend.

        - Redis: `redis://`, `rediss://` or `unix://`, with redis-py's query options.
        - PostgreSQL: `postgresql://`, as accepted by asyncpg or SQLAlchemy.
        - etcd: `etcd://user:password@a:2379,b:2379`, or `etcds://` for TLS.
        - ZooKeeper: `zookeeper://user:password@a:2181,b:2181/path`, or `zookeepers://` for TLS.
        - In-process fakeredis, for tests: `memory://` is private to the client, and clients with
          the same `memory://<word>` share their locks.

        Args:
            url: Where the server is.
            prefix: As for the class, like the rest.
            ttl: Seconds.
            wait_timeout: Seconds, or None.
            request_timeout: Seconds.
            label: Shown to people.
            observer: Told what happens to the locks.

        Raises:
            TypeError, ValueError: An argument is not what is allowed; the words never have a part
                of the URL.
            RuntimeError: The URL needs an extra that is not installed, or the installed redis-py
                is not supported. The message says what to install.
        """
        return cls(
            _backends.create_factory(url),
            prefix=prefix,
            ttl=ttl,
            wait_timeout=wait_timeout,
            request_timeout=request_timeout,
            label=label,
            observer=observer,
        )

    @classmethod
    def quorum(
        cls,
        nodes: Sequence[Redis | str],
        *,
        fencing: bool = True,
        prefix: str = "aiodlock:",
        ttl: float = 30.0,
        wait_timeout: float | None = None,
        request_timeout: float = 2.0,
        label: str | None = None,
        observer: Observer | None = None,
    ) -> Self:
        """A client whose leases stand on a majority of independent servers.

        It goes on while a minority is down. Each call of a `Lock` or `Lease` is one to every node;
        to acquire with fencing is two. Nobody queues: waiters try again, by `Backoff()` where a
        lock has no `retry` of its own.

        Args:
            nodes: At least 3 servers that are no replicas of each other: a `redis.asyncio.Redis`
                of yours, which stays yours to close, or a URL. An odd number is best.
            fencing: Whether leases have fencing tokens, which grow from grant to grant.
            prefix: As for the class, like the rest.
            ttl: Seconds.
            wait_timeout: Seconds, or None.
            request_timeout: Seconds.
            label: Shown to people.
            observer: Told what happens to the locks.

        Raises:
            TypeError, ValueError: An argument is not what is allowed, or a server is there twice.

        Source: "Distributed Locks with Redis" (Redis documentation), the Redlock algorithm.
        """
        from ._backends.redis.factory import QuorumFactory, validate_quorum_nodes

        servers = validate_quorum_nodes(nodes)
        if not isinstance(fencing, bool):
            raise TypeError(f"fencing must be True or False; got {fencing!r}")
        return cls(
            QuorumFactory(servers, fencing=fencing),
            prefix=prefix,
            ttl=ttl,
            wait_timeout=wait_timeout,
            request_timeout=request_timeout,
            label=label,
            observer=observer,
        )

    def lock(
        self,
        name: str,
        *,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
        reentrant: bool = False,
        hold_at_least: float | None = None,
    ) -> Lock:
        """A lock on *name*. No server calls.

        Args:
            name: Any non-empty str of at most 512 UTF-8 bytes, the same in every process.
            ttl: Seconds, at least 0.01. Default: the client's.
            wait_timeout: Seconds that acquiring may take, at least 0; None: for ever. Default:
                the client's.
            auto_extend: Whether a watchdog extends the lease until it is released.
            retry: None: woken by hand-off (over a quorum, where nobody queues: `Backoff()`). A
                `Backoff`: waits by polling, in the same queue.
            on_lost: "cancel": the body of `async with` is cancelled when the lease is lost, and
                `LeaseLostError` raised in place of that; "raise": only raised at its end.
            max_hold: Seconds, at least ttl, after which the lease is lost however alive its
                holder is. Default: no limit.
            reentrant: Whether the task that has the lease may enter again, by any lock of this
                client with that name and reentrant=True: the same lease, without a server call,
                until as many blocks are left, or releases made. The options of the first stay.
            hold_at_least: Seconds from the grant, at least 0.001 and at most max_hold, until which
                the name stays taken after the release. Default: it is free at once.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: `hold_at_least` is given and the backend is ZooKeeper.
        """
        options = self._resolve_options(
            ttl=ttl,
            wait_timeout=wait_timeout,
            auto_extend=auto_extend,
            retry=retry,
            on_lost=on_lost,
            max_hold=max_hold,
            hold_at_least=hold_at_least,
        )
        policy = REENTRANT_POLICY if validate_reentrant(reentrant) else EXCLUSIVE_POLICY
        return Lock(self._get_runtime, validate_stable_name(name), options, policy)

    def all(
        self,
        *names: str,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
    ) -> MultiLock:
        """A lock on all of *names*, or on none. No server calls.

        Args:
            names: At least one, as for `lock`; one that is there twice counts once.
            ttl: Seconds, as for `lock`, like the rest.
            wait_timeout: Seconds that acquiring all of them may take; 0: one request for each.
            auto_extend: Whether the leases are extended until they are released.
            retry: How each is waited for.
            on_lost: What happens to the body of `async with` when one of the leases is lost.
            max_hold: Seconds after which each lease is lost.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
        """
        if not names:
            raise ValueError("all() requires at least one lock name")
        cancel_on_loss = validate_on_lost(on_lost) == "cancel"
        locks = {
            validate_name(name): self.lock(
                name, ttl=ttl, auto_extend=auto_extend, retry=retry, max_hold=max_hold
            )
            for name in names
        }
        return MultiLock(
            list(locks.values()),
            wait_timeout=resolve_wait_timeout(wait_timeout, self._wait_timeout),
            cancel_on_loss=cancel_on_loss,
        )

    def election(
        self,
        name: str,
        *,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
    ) -> Election:
        """An election of one leader for *name*. No server calls.

        Args:
            name: As for `lock`; a lock of that name and the election exclude each other.
            ttl: Seconds until the next one leads where a leader died; as for `lock`, like the rest.
            wait_timeout: Seconds that a candidate waits.
            retry: How candidates are woken.
            on_lost: What happens to the body of `async with` when its term ends.
            max_hold: Seconds that a term lasts at most.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
        """
        lock = self.lock(
            name,
            ttl=ttl,
            wait_timeout=wait_timeout,
            retry=retry,
            on_lost=on_lost,
            max_hold=max_hold,
        )
        return Election(lock)

    def adopt(
        self,
        ticket: str,
        *,
        ttl: float | None = None,
        auto_extend: bool = True,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
        hold_at_least: float | None = None,
    ) -> AcquireContextManager:
        """Go on with a lease: `await make_item_locks.adopt(ticket)`, or `async with make_item_locks.adopt(ticket)`.

        The lease is a new one, with a larger fencing token. One script call; repeated, within
        `request_timeout`, while there is no answer. Nobody waits: of all who have the ticket, the
        giver too, the first one gets it.

        Args:
            ticket: What `Lease.hand_over` returned; by a client with the same server and prefix.
            ttl: Seconds, as for `lock`, like the rest.
            auto_extend: Whether the lease is extended until it is released.
            on_lost: What happens to the body of `async with` when it is lost.
            max_hold: Seconds from now after which it is lost.
            hold_at_least: Seconds from now until which the name stays taken.

        Raises:
            LeaseLostError: Too late. ADOPTED: another has the lease by this ticket; leave it to
                him. EXPIRED: the ticket's time is over, or its adopter is done; acquire the lock.
            ServerUnreachable, NotAllowedError, RuntimeError: As for `Lock.acquire`.
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: The backend is a quorum, etcd or ZooKeeper.

        Cancellation: the ticket stays good, or the name is free.
        """
        self._factory.require(Feature.HAND_OVER, "adopt()")
        parsed_ticket = Ticket.parse(ticket)
        options = self._resolve_options(
            ttl=ttl,
            auto_extend=auto_extend,
            on_lost=on_lost,
            max_hold=max_hold,
            hold_at_least=hold_at_least,
        )
        return Lock(
            self._get_runtime, parsed_ticket.name, options, AdoptionPolicy(parsed_ticket)
        ).acquire(wait_timeout=0)

    def run(
        self,
        name: str,
        work: Callable[[Lease], Coroutine[Any, Any, object]],
        *,
        every: float | None = None,
        retry: Backoff = Backoff(initial=1, factor=2, maximum=60),  # noqa: B008 - it is frozen
        ttl: float | None = None,
        max_hold: float | None = None,
    ) -> Coroutine[Any, Any, None]:
        """Run *work* on one instance at a time, for as long as this is awaited.

        Each instance of a service awaits it, and stands by while another one works. It is the lock
        of that name. Whatever the work raises is logged, and tried again. If the lease is lost the
        work is cancelled, and begins anew with the next lease; a server that is away is waited for.

        A run costs the server calls of a lock; who stands by sends one or two in a second.
        An error that ends the job is logged before it is raised.

        Args:
            name: As for `lock`.
            work: An async function of the `Lease`. Use `run_in_thread` for blocking code.
            every: Seconds from one start to the next, on whichever instance, at least 0.1. A run
                that takes longer is followed by the next at once. Default: the work goes on; when
                it returns, so does this, and the next instance begins. If instances use different
                values, the shortest applies.
            retry: The pauses after failures or lost leases in a row; with *every*, no longer than
                until the next start. Default: 1 s, doubling to 60 s.
            ttl: Seconds after which another instance goes on where one died; as for `lock`.
            max_hold: Seconds, at least ttl, after which a run is cancelled, and has failed. If it
                does not end then, it loses its lease a ttl later. Default: no limit.

        Raises:
            NotAllowedError: The server denied access at startup. Once the job has used the server,
                a denial is logged and retried.
            WrongLockTypeError: The key holds other data or a different type of lock.
            RuntimeError: The client is closed, or bound to another event loop.
            TypeError, ValueError: An argument is not what is allowed; at once, not when awaited.
            UnsupportedFeatureError: `every` is given and the backend is ZooKeeper.

        Cancellation: the work is cancelled and waited for, then the name is free at once: a run
        that was cut off is not done.
        """
        if every is not None:
            self._factory.require(Feature.COOLDOWN, "run(every=...)")
        options = self._resolve_options(ttl=ttl, wait_timeout=None, max_hold=max_hold)
        if max_hold is not None:
            options = options._replace(max_hold=max_hold + options.ttl)
        options = options._replace(is_standby=True)
        make_lock = functools.partial(Lock, self._get_runtime, validate_stable_name(name), options)
        validate_async_function(work, "run()", "one argument, the lease", 1)
        return JobRunner(make_lock, work, every=every, retry=retry, max_hold=max_hold).run()

    def partition(
        self,
        name: str,
        names: Callable[[], Awaitable[Iterable[str]]] | Collection[str] | None = None,
        serve: Callable[[str, Lease], Coroutine[Any, Any, object]] | None = None,
        *,
        refresh: float = 30.0,
        retry: Backoff = Backoff(initial=1, factor=2, maximum=60),  # noqa: B008 - it is frozen
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
    ) -> Partitioner:
        """Share *names* out evenly over all instances that are inside `async with` of this.

        Each name is the lock `<name>:<one of names>`. It moves only after its *serve* has ended, or
        its lease. A server that goes away is waited for. `partition(name)` alone is for `Partitioner.owner`.

        No server calls here. A member sends two each second, and extends its leases; while it has
        too few names, it asks about those of the others.

        Args:
            name: Of the group; as for `reader`.
            names: An async function that gives all names, or a collection; the same on every
                instance. If the function raises later on, the old list stays.
            serve: An async function of a name and its `Lease`, which goes on until it is cancelled.
                If it raises or returns, that is logged, and it begins again with a new lease.
            refresh: Seconds after which *names* is read again, at least 0.01. It is also read when
                a member comes or goes, or finds that its own list has changed.
            retry: The pauses after failures of *serve* in a row. Default: 1 s, doubling to 60 s.
            ttl: Seconds after which the names of a dead member go on; as for `lock`.
            wait_timeout: Seconds that entering may wait for the server; as for `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: The backend is etcd or ZooKeeper.

        Entering raises what *names* or `Lock.acquire` does. What waiting cannot mend later cancels
        the block and comes out of it: `WrongLockTypeError` of the group's name, `RuntimeError` of a
        closed client. After entering, denied access is logged and retried.

        Cancellation: as at any end of the block, each *serve* is cancelled and waited for.
        """
        # Members register as readers, which is how the group counts them.
        self._factory.require(Feature.READ_WRITE, "partition()")
        group = PartitionGroup(
            self._get_runtime, name, self._resolve_options(ttl=ttl, wait_timeout=wait_timeout)
        )
        refresh, retry = validate_ttl("refresh", refresh), validate_retry(retry)
        if names is None and serve is None:
            return Partitioner(group, None)
        if names is None or serve is None:
            raise TypeError(
                "partition() requires both names and serve, or neither if you only call owner()"
            )
        if isinstance(names, Collection):
            group.make_item_locks(names)
        else:
            validate_async_function(names, "names, if not a collection,", "no arguments", 0)
        validate_async_function(
            serve, "partition()", "two arguments, the item name and its lease", 2
        )
        return Partitioner(
            group,
            lambda: PartitionMember(group, names, serve, refresh_interval=refresh, retry=retry),
        )

    def reader(self, name: str, **options: Unpack[SharedLockOptions]) -> ReadLock:
        """A lock on *name* that readers share, and that keeps writers out. No server calls.

        Args:
            name: As for `lock`, but of another kind: one name is only ever locked in one way.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: The backend is etcd or ZooKeeper.
        """
        self._factory.require(Feature.READ_WRITE, "reader()")
        return ReadLock(
            self._get_runtime, *self._resolve_shared_arguments(name, options), READ_POLICY
        )

    def writer(self, name: str, **options: Unpack[SharedLockOptions]) -> WriteLock:
        """A lock on *name* that keeps readers and other writers out. No server calls.

        Args:
            name: As for `reader`.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: The backend is etcd or ZooKeeper.
        """
        self._factory.require(Feature.READ_WRITE, "writer()")
        return WriteLock(
            self._get_runtime,
            *self._resolve_shared_arguments(name, options),
            WRITE_POLICY,
        )

    def semaphore(
        self, name: str, *, permits: int, **options: Unpack[SharedLockOptions]
    ) -> Semaphore:
        """A lock on *name* that at most *permits* hold at once. No server calls.

        Args:
            name: As for `lock`, but of another kind: one name is only ever locked in one way.
            permits: From 1 to 1,000,000,000.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            UnsupportedFeatureError: The backend is a quorum, etcd or ZooKeeper.
        """
        permits = validate_permits(permits)
        self._factory.require(Feature.SEMAPHORE, "semaphore()")
        return Semaphore(self._get_runtime, *self._resolve_shared_arguments(name, options), permits)

    def locked(
        self, template: str, **options: Unpack[LockOptions]
    ) -> Callable[[Callable[_P, Awaitable[_T]]], Callable[_P, Coroutine[Any, Any, _T]]]:
        """A decorator: each call of the async function runs under the lock that *template* names.

        No server calls here; a call makes those of `Lock.acquire` and `Lease.release`, and raises
        what they do.

        Args:
            template: A name with fields like `{customer_id}` or `{order.id}`, which the call's
                arguments fill in.
            options: Those of `lock`.

        Raises:
            TypeError: The function is not async, or an option is not what is allowed; at a call:
                a field is an object that shows its place in memory, or a set: each process would
                lock another name.
            ValueError: A field is not a parameter, or an option is out of range.
        """
        self.lock("options are checked here", **options)

        async def run_call(name: str, function: Callable[[], Awaitable[Any]]) -> Any:
            async with self.lock(name, **options):
                return await function()

        return make_decorator("locked", template, run_call)

    def once(
        self,
        template: str,
        *,
        keep: float,
        dumps: Callable[[Any], str | bytes] = json.dumps,
        loads: Callable[[Any], Any] = json.loads,
        **options: Unpack[SharedLockOptions],
    ) -> Callable[[Callable[_P, Awaitable[_T]]], Callable[_P, Coroutine[Any, Any, _T]]]:
        """A decorator: of all calls with one name, in all processes, one runs, for all of them.

        It runs under the lock of that name. Who calls meanwhile waits for its result, and who calls
        within *keep* seconds after it gets that at once. What the function raises is not kept: it
        comes out of that call, and the next one who waits runs; so also where a call is cancelled,
        or its process dies, after the ttl at most. So it may run again after a side effect: what
        must never be done twice, a database must decide (`aiodlock.fencing`, `claim_once`).

        One script call where there is a result, else two, and those of a waiter.

        Args:
            template: As for `locked`.
            keep: Seconds, at least 0.1.
            dumps: Makes str or bytes of a result, at most 1,000,000 bytes. Default: JSON.
            loads: Makes the result of that again: for the call that ran, too.
            options: Those of `reader`.

        Raises:
            UnsupportedFeatureError: The backend is a quorum, etcd or ZooKeeper.
            TypeError, ValueError: As for `locked`; or JSON cannot
                restore the declared return type, and neither dumps nor loads is given. At a call:
                a field is None or empty (write `{field!r}` to allow that) or a masked secret; or
                the function has run and its result cannot be serialized.

        A call raises what `Lock.acquire` does; `LeaseLostError` where the lock was lost: nothing is
        kept then. If the server is unavailable when the function returns, the caller gets the
        result, and storing it is retried until the lease expires or the client is closed.
        """
        self._factory.require(Feature.ONCE, "once()")
        keep = validate_seconds("keep", keep, minimum=0.1, maximum=clock.MAX_TTL_S)
        _, resolved_options = self._resolve_shared_arguments("options are checked here", options)

        def make_lock(name: str) -> Lock:
            return Lock(
                self._get_runtime, validate_stable_name(name), resolved_options, ONCE_POLICY
            )

        def validate(function: Callable[..., Any]) -> None:
            if dumps is json.dumps and loads is json.loads:
                validate_return_type(function)

        return make_decorator(
            "once",
            template,
            OnceRunner(make_lock, keep, dumps, loads),
            ResultNameTemplate,
            validate,
        )

    async def aclose(self) -> None:
        """Leave the queues, then release the leases, then end every task and connection.

        Waiters and new acquisitions get `RuntimeError`. A lease with a running body is lost
        (CLOSED), and released when its body has left, at most 5 s later, else left to its ttl.

        At most 6 s and three times `request_timeout`.

        Raises:
            RuntimeError: It is bound to another event loop that is still open.

        Cancellation: it is finished all the same, and waited for.
        """
        close_task = self._start_closing()
        cancelled = await wait_shielded(
            close_task, timeout=_CLOSE_TIMEOUT_S + 3 * self._request_timeout
        )
        if cancelled is not None:
            raise cancelled
        if close_task.done() and not close_task.cancelled():
            close_task.result()  # Its own errors, a user's pool's for example, are the caller's.

    async def __aenter__(self) -> Self:
        self._clear_stale_close_task()
        if self._close_task is not None:
            raise RuntimeError("The LockClient is being closed")
        self._is_closed = False
        self._get_runtime()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        if can_await(error):
            await self.aclose()
        elif self._runtime is not None and get_running_loop_or_none() is self._runtime.loop:
            self._start_closing()
        elif self._runtime is not None:
            self._runtime.detach()

    def __repr__(self) -> str:
        state = "closed" if self._is_closed else "new" if self._runtime is None else "open"
        return f"<LockClient {state} prefix={self._prefix!r}>"

    def _resolve_shared_arguments(
        self, name: str, options: SharedLockOptions
    ) -> tuple[str, ResolvedOptions]:
        """Validate and return the name and options of a read-write lock or semaphore."""
        unknown = options.keys() - SharedLockOptions.__annotations__.keys()
        if unknown:
            raise TypeError(f"Got an unexpected keyword argument {min(unknown)!r}")
        return validate_stable_name(name), self._resolve_options(**options)

    @property
    def _loop(self) -> asyncio.AbstractEventLoop | None:
        return None if self._runtime is None else self._runtime.loop

    def _resolve_options(
        self,
        *,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
        hold_at_least: float | None = None,
    ) -> ResolvedOptions:
        """The options of a lock, checked; those of the client where none are given."""
        ttl = self._ttl if ttl is None else validate_ttl("ttl", ttl)
        if not isinstance(auto_extend, bool):
            raise TypeError(f"auto_extend must be True or False; got {auto_extend!r}")
        if max_hold is not None:
            max_hold = validate_seconds("max_hold (at least ttl)", max_hold, minimum=ttl)
        if retry is not None and not isinstance(retry, Backoff):
            raise TypeError(f"retry must be a Backoff or None; got {retry!r}")
        if hold_at_least is not None:
            self._factory.require(Feature.COOLDOWN, "hold_at_least")
        return ResolvedOptions(
            ttl=ttl,
            wait_timeout=resolve_wait_timeout(wait_timeout, self._wait_timeout),
            auto_extend=auto_extend,
            retry=retry,
            on_lost=validate_on_lost(on_lost),
            max_hold=max_hold,
            request_timeout=self._request_timeout,
            hold_at_least=validate_hold_at_least(hold_at_least, max_hold),
        )

    def _get_runtime(self) -> ClientRuntime:
        """The session of the running loop; begun by the first await.

        Raises:
            RuntimeError: Closed, or bound to another loop.
        """
        loop = asyncio.get_running_loop()
        runtime = self._runtime
        if runtime is not None and runtime.loop is loop:
            return runtime
        if self._is_closed:
            raise RuntimeError("The LockClient is closed; use `async with client` to reopen it")
        if runtime is not None:
            self._detach_from_closed_loop(runtime)
        self._runtime = runtime = self._create_runtime()
        return runtime

    def _detach_from_closed_loop(self, runtime: ClientRuntime) -> None:
        """A loop that was closed under us counts as left; any other is still in use."""
        if not runtime.loop.is_closed():
            raise RuntimeError(
                "The LockClient is bound to a different event loop; "
                "close it in that loop first, or create one client per loop"
            )
        _log.warning("A LockClient was still open when its event loop closed; await aclose() first")
        runtime.detach()
        self._runtime = None
        self._factory.reset()

    def _start_closing(self) -> asyncio.Task[None]:
        self._clear_stale_close_task()
        loop = asyncio.get_running_loop()
        if self._close_task is None:
            if self._runtime is not None and self._runtime.loop is not loop:
                self._detach_from_closed_loop(self._runtime)
            runtime, self._runtime, self._is_closed = self._runtime, None, True
            self._close_task = loop.create_task(
                self._close(runtime, get_current_task_or_none()), name="aiodlock closing"
            )
        return self._close_task

    def _clear_stale_close_task(self) -> None:
        """A close that its loop did not live to see is over, as is one that has ended."""
        close_task = self._close_task
        if close_task is not None and (close_task.done() or close_task.get_loop().is_closed()):
            self._close_task = None
            if not close_task.done():
                self._factory.reset()

    def _create_runtime(self) -> ClientRuntime:
        client_id = tokens.generate_client_id()
        label = self._label or tokens.make_default_label(socket.gethostname(), os.getpid())
        backend = self._factory.create_backend(
            prefix=self._prefix, client_id=client_id, request_timeout=self._request_timeout
        )
        holder = tokens.format_holder(label, client_id)
        return ClientRuntime(backend, holder, self._dispatcher, self._factory)

    async def _close(self, runtime: ClientRuntime | None, caller: asyncio.Task[Any] | None) -> None:
        try:
            if runtime is not None:
                await runtime.close(caller)
        finally:
            await self._factory.aclose()

    def _reset_after_fork(self) -> None:
        """In a forked child: nothing inherited is closed or written, for the parent uses it."""
        if self._runtime is not None:
            self._runtime.detach()
        _inherited_resources.append((self._runtime, self._factory.after_fork()))
        self._runtime = self._close_task = None


def _make_backend_factory(redis: Redis | RedisCluster | BackendFactory) -> BackendFactory:
    """Wrap a redis-py client in a factory. Return a factory unchanged."""
    if isinstance(redis, BackendFactory):
        return redis
    # Imported only now: redis-py takes half a second, and no event loop is to wait for the scripts.
    from ._backends.redis.factory import RedisFactory

    return RedisFactory(redis)


def _reset_clients_after_fork() -> None:
    for client in tuple(_clients):
        try:
            client._reset_after_fork()  # noqa: SLF001 - a part of the class
        except Exception:  # One that fails must not keep the others from it.
            _log.exception("Failed to reset a LockClient in a forked child process")


_clients: weakref.WeakSet[LockClient] = weakref.WeakSet()
# What a forked child inherited stays alive: its destruction would close the parent's sockets.
# Bound: one for each client and fork.
_inherited_resources: list[object] = []

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_clients_after_fork)
