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
from ._core import clock
from ._core import tokens as names
from ._core.backend import Opener
from ._core.events import LockKind, Observer, checked_observer
from ._core.lease import Lease
from ._core.lock import Acquiring, Lock
from ._core.observed import Audience
from ._core.options import (
    UNSET,
    Backoff,
    LockOptions,
    Options,
    SharedOptions,
    Unset,
    checked_hold,
    checked_on_lost,
    checked_reentrant,
    checked_wait,
    wait_of,
)
from ._core.policy import EXCLUSIVE
from ._core.runtime import BLOCKS_S, Session
from ._core.tasks import may_await, outlast, running_loop, running_task
from ._core.ticket import Ticket
from ._core.tokens import checked_name
from ._recipes.adoption import Adopted
from ._recipes.decorators import ResultTemplate, decorator
from ._recipes.election import Election
from ._recipes.job import Job, check_async, checked_retry
from ._recipes.json_types import check_return_type
from ._recipes.multi_lock import AllLocks
from ._recipes.once import ONCE, Once
from ._recipes.partition.group import Group
from ._recipes.partition.member import Member
from ._recipes.partition.partitioner import Share
from ._recipes.reentrant import REENTRANT
from ._recipes.shared_lock import READER, WRITER, Reader, Semaphore, Writer, checked_permits

if TYPE_CHECKING:
    from redis.asyncio import Redis, RedisCluster

_P = ParamSpec("_P")
_T = TypeVar("_T")

_log = logging.getLogger("aiodlock")

# What closing may take beside its requests: bodies that are told to leave.
_CLOSE_S: Final = BLOCKS_S + 1.0


class LockClient:
    """Makes locks on one Redis or Valkey, over two connections however many there are.

    `from_url` also takes PostgreSQL, etcd and ZooKeeper. Where a method counts script calls,
    it speaks of Redis.

    Constructing needs no running event loop: the client binds to the loop of its first await.
    `async with client` closes it at the end; it may then be entered again, in another loop too.

    Args:
        redis: A `redis.asyncio.Redis` (also of Sentinel's `master_for`) or `RedisCluster` of
            yours, which stays yours to close.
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
        redis: Redis | RedisCluster,
        *,
        prefix: str = "aiodlock:",
        ttl: float = 30.0,
        wait_timeout: float | None = None,
        request_timeout: float = 2.0,
        label: str | None = None,
        observer: Observer | None = None,
    ) -> None:
        self._opener = _opener_of(redis)
        self._prefix = names.checked_prefix(prefix)
        self._ttl = clock.ttl_seconds("ttl", ttl)
        self._wait_timeout = checked_wait(wait_timeout)
        self._request_timeout = clock.seconds(
            "request_timeout", request_timeout, minimum=0.001, maximum=clock.TTL_MAX_S
        )
        self._label = None if label is None else names.checked_label(label)
        self._audience = Audience(checked_observer(observer))
        self._session: Session | None = None
        self._closing: asyncio.Task[None] | None = None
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
            _backends.opener_of(url),  # type: ignore[arg-type]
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
        from ._backends.redis.factory import Quorum, checked_nodes

        servers = checked_nodes(nodes)
        if not isinstance(fencing, bool):
            raise TypeError(f"fencing must be True or False; got {fencing!r}")
        return cls(
            Quorum(servers, fencing=fencing),  # type: ignore[arg-type]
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
        """
        options = self._options(
            ttl=ttl,
            wait_timeout=wait_timeout,
            auto_extend=auto_extend,
            retry=retry,
            on_lost=on_lost,
            max_hold=max_hold,
            hold_at_least=hold_at_least,
        )
        kind = REENTRANT if checked_reentrant(reentrant) else EXCLUSIVE
        return Lock(self._bound, names.shared_name(name), options, kind)

    def all(
        self,
        *names: str,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
    ) -> AllLocks:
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
            raise ValueError("all() takes at least one name; got none")
        tells_body = checked_on_lost(on_lost) == "cancel"
        locks = {
            checked_name(name): self.lock(
                name, ttl=ttl, auto_extend=auto_extend, retry=retry, max_hold=max_hold
            )
            for name in names
        }
        return AllLocks(
            list(locks.values()),
            wait_timeout=wait_of(wait_timeout, self._wait_timeout),
            tells_body=tells_body,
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
    ) -> Acquiring:
        """Go on with a lease: `await locks.adopt(ticket)`, or `async with locks.adopt(ticket)`.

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
            TypeError, ValueError: An argument is not what is allowed; or the client is a quorum.

        Cancellation: the ticket stays good, or the name is free.
        """
        self._need("ticket")
        found = Ticket.read(ticket)
        options = self._options(
            ttl=ttl,
            auto_extend=auto_extend,
            on_lost=on_lost,
            max_hold=max_hold,
            hold_at_least=hold_at_least,
        )
        return Lock(self._bound, found.name, options, Adopted(found)).acquire(wait_timeout=0)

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
            NameTakenError: The key holds other data or a different type of lock.
            RuntimeError: The client is closed, or bound to another event loop.
            TypeError, ValueError: An argument is not what is allowed; at once, not when awaited.

        Cancellation: the work is cancelled and waited for, then the name is free at once: a run
        that was cut off is not done.
        """
        if every is not None:
            self._need("every")
        options = self._options(ttl=ttl, wait_timeout=None, max_hold=max_hold)
        if max_hold is not None:
            options = options._replace(max_hold=max_hold + options.ttl)
        options = options._replace(stands_by=True)
        make_lock = functools.partial(Lock, self._bound, names.shared_name(name), options)
        check_async(work, "run()", "the lease alone", 1)
        return Job(make_lock, work, every=every, retry=retry, max_hold=max_hold).run()

    def share(
        self,
        name: str,
        names: Callable[[], Awaitable[Iterable[str]]] | Collection[str] | None = None,
        serve: Callable[[str, Lease], Coroutine[Any, Any, object]] | None = None,
        *,
        refresh: float = 30.0,
        retry: Backoff = Backoff(initial=1, factor=2, maximum=60),  # noqa: B008 - it is frozen
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
    ) -> Share:
        """Share *names* out evenly over all instances that are inside `async with` of this.

        Each name is the lock `<name>:<one of names>`. It moves only after its *serve* has ended, or
        its lease. A server that goes away is waited for. `share(name)` alone is for `Share.owner`.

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
            TypeError, ValueError: An argument is not what is allowed; or the store has no readers.

        Entering raises what *names* or `Lock.acquire` does. What waiting cannot mend later cancels
        the block and comes out of it: `NameTakenError` of the group's name, `RuntimeError` of a
        closed client. After entering, denied access is logged and retried.

        Cancellation: as at any end of the block, each *serve* is cancelled and waited for.
        """
        if lack := self._opener.lacks.get("reader"):
            raise ValueError(f"share() needs a store with readers, to count its members: {lack}")
        group = Group(self._bound, name, self._options(ttl=ttl, wait_timeout=wait_timeout))
        refresh, retry = clock.ttl_seconds("refresh", refresh), checked_retry(retry)
        if names is None and serve is None:
            return Share(group, None)
        if names is None or serve is None:
            raise TypeError("share() takes both names and serve; or neither, to ask for an owner")
        if isinstance(names, Collection):
            group.locks(names)
        else:
            check_async(names, "share(), unless names is a collection,", "no arguments", 0)
        check_async(serve, "share()", "a name and its lease", 2)
        return Share(group, lambda: Member(group, names, serve, refresh=refresh, retry=retry))

    def reader(self, name: str, **options: Unpack[SharedOptions]) -> Reader:
        """A lock on *name* that readers share, and that keeps writers out. No server calls.

        Args:
            name: As for `lock`, but of another kind: one name is only ever locked in one way.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
        """
        return Reader(self._bound, *self._shared("reader", name, options), READER)

    def writer(self, name: str, **options: Unpack[SharedOptions]) -> Writer:
        """A lock on *name* that keeps readers and other writers out. No server calls.

        Args:
            name: As for `reader`.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
        """
        return Writer(self._bound, *self._shared("writer", name, options), WRITER)

    def semaphore(self, name: str, *, permits: int, **options: Unpack[SharedOptions]) -> Semaphore:
        """A lock on *name* that at most *permits* hold at once. No server calls.

        Args:
            name: As for `lock`, but of another kind: one name is only ever locked in one way.
            permits: From 1 to 1,000,000,000.
            options: As those of `lock`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed; or the client is a quorum.
        """
        permits = checked_permits(permits)
        return Semaphore(self._bound, *self._shared("semaphore", name, options), permits)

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

        async def call(name: str, function: Callable[[], Awaitable[Any]]) -> Any:
            async with self.lock(name, **options):
                return await function()

        return decorator("locked", template, call)

    def once(
        self,
        template: str,
        *,
        keep: float,
        dumps: Callable[[Any], str | bytes] = json.dumps,
        loads: Callable[[Any], Any] = json.loads,
        **options: Unpack[SharedOptions],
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
            TypeError, ValueError: As for `locked`; or the client is a quorum; or JSON cannot
                restore the declared return type, and neither dumps nor loads is given. At a call:
                a field is None or empty (write `{field!r}` to allow that) or a masked secret; or
                the function has run and its result cannot be serialized.

        A call raises what `Lock.acquire` does; `LeaseLostError` where the lock was lost: nothing is
        kept then. If the server is unavailable when the function returns, the caller gets the
        result, and storing it is retried until the lease expires or the client is closed.
        """
        self._need("once")
        keep = clock.seconds("keep", keep, minimum=0.1, maximum=clock.TTL_MAX_S)
        _, checked = self._shared("lock", "options are checked here", options)

        def lock(name: str) -> Lock:
            return Lock(self._bound, names.shared_name(name), checked, ONCE)

        def check(function: Callable[..., Any]) -> None:
            if dumps is json.dumps and loads is json.loads:
                check_return_type(function)

        return decorator("once", template, Once(lock, keep, dumps, loads), ResultTemplate, check)

    async def aclose(self) -> None:
        """Leave the queues, then release the leases, then end every task and connection.

        Waiters and new acquisitions get `RuntimeError`. A lease with a running body is lost
        (CLOSED), and released when its body has left, at most 5 s later, else left to its ttl.

        At most 6 s and three times `request_timeout`.

        Raises:
            RuntimeError: It is bound to another event loop that is still open.

        Cancellation: it is finished all the same, and waited for.
        """
        closing = self._begin_closing()
        cancelled = await outlast(closing, within=_CLOSE_S + 3 * self._request_timeout)
        if cancelled is not None:
            raise cancelled
        if closing.done() and not closing.cancelled():
            closing.result()  # Its own errors, a user's pool's for example, are the caller's.

    async def __aenter__(self) -> Self:
        self._forget_closed_loop()
        if self._closing is not None:
            raise RuntimeError("this LockClient is being closed")
        self._is_closed = False
        self._bound()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        if may_await(error):
            await self.aclose()
        elif self._session is not None and running_loop() is self._session.loop:
            self._begin_closing()
        elif self._session is not None:
            self._session.disown()

    def __repr__(self) -> str:
        state = "closed" if self._is_closed else "new" if self._session is None else "open"
        return f"<LockClient {state} prefix={self._prefix!r}>"

    def _need(self, ability: str) -> None:
        """Go on only if the store has *ability*."""
        if ability in self._opener.lacks:
            raise ValueError(self._opener.lacks[ability])

    def _shared(self, kind: LockKind, name: str, options: SharedOptions) -> tuple[str, Options]:
        """Validate and return the name and options of a read-write lock or semaphore."""
        self._need(kind)
        unknown = options.keys() - SharedOptions.__annotations__.keys()
        if unknown:
            raise TypeError(f"got an unexpected keyword argument {min(unknown)!r}")
        return names.shared_name(name), self._options(**options)

    @property
    def _loop(self) -> asyncio.AbstractEventLoop | None:
        return None if self._session is None else self._session.loop

    def _options(
        self,
        *,
        ttl: float | None = None,
        wait_timeout: float | Unset | None = UNSET,
        auto_extend: bool = True,
        retry: Backoff | None = None,
        on_lost: Literal["cancel", "raise"] = "cancel",
        max_hold: float | None = None,
        hold_at_least: float | None = None,
    ) -> Options:
        """The options of a lock, checked; those of the client where none are given."""
        ttl = self._ttl if ttl is None else clock.ttl_seconds("ttl", ttl)
        if not isinstance(auto_extend, bool):
            raise TypeError(f"auto_extend must be True or False; got {auto_extend!r}")
        if max_hold is not None:
            max_hold = clock.seconds("max_hold (at least ttl)", max_hold, minimum=ttl)
        if retry is not None and not isinstance(retry, Backoff):
            raise TypeError(f"retry must be a Backoff or None; got {retry!r}")
        if hold_at_least is not None:
            self._need("hold_at_least")
        return Options(
            ttl=ttl,
            wait_timeout=wait_of(wait_timeout, self._wait_timeout),
            auto_extend=auto_extend,
            retry=retry,
            on_lost=checked_on_lost(on_lost),
            max_hold=max_hold,
            request_timeout=self._request_timeout,
            hold_at_least=checked_hold(hold_at_least, max_hold),
        )

    def _bound(self) -> Session:
        """The session of the running loop; begun by the first await.

        Raises:
            RuntimeError: Closed, or bound to another loop.
        """
        loop = asyncio.get_running_loop()
        session = self._session
        if session is not None and session.loop is loop:
            return session
        if self._is_closed:
            raise RuntimeError("this LockClient is closed; `async with client` opens it again")
        if session is not None:
            self._leave_closed_loop(session)
        self._session = session = self._new_session()
        return session

    def _leave_closed_loop(self, session: Session) -> None:
        """A loop that was closed under us counts as left; any other is still in use."""
        if not session.loop.is_closed():
            raise RuntimeError(
                "this LockClient is bound to another event loop, that of its first await; "
                "close it there, or use one client for each loop"
            )
        _log.warning("an event loop was closed before its LockClient: await aclose() first")
        session.disown()
        self._session = None
        self._opener.renew()

    def _begin_closing(self) -> asyncio.Task[None]:
        self._forget_closed_loop()
        loop = asyncio.get_running_loop()
        if self._closing is None:
            if self._session is not None and self._session.loop is not loop:
                self._leave_closed_loop(self._session)
            session, self._session, self._is_closed = self._session, None, True
            self._closing = loop.create_task(
                self._close(session, running_task()), name="aiodlock closing"
            )
        return self._closing

    def _forget_closed_loop(self) -> None:
        """A close that its loop did not live to see is over, as is one that has ended."""
        closing = self._closing
        if closing is not None and (closing.done() or closing.get_loop().is_closed()):
            self._closing = None
            if not closing.done():
                self._opener.renew()

    def _new_session(self) -> Session:
        client_id = names.new_client_id()
        label = self._label or names.label_of_host(socket.gethostname(), os.getpid())
        store = self._opener.open(
            prefix=self._prefix, client_id=client_id, request_timeout=self._request_timeout
        )
        holder = names.holder_of(label, client_id)
        return Session(store, holder, self._audience, self._opener)

    async def _close(self, session: Session | None, caller: asyncio.Task[Any] | None) -> None:
        try:
            if session is not None:
                await session.close(caller)
        finally:
            await self._opener.aclose()

    def _forget_parent(self) -> None:
        """In a forked child: nothing inherited is closed or written, for the parent uses it."""
        if self._session is not None:
            self._session.disown()
        _inherited.append((self._session, self._opener.inherit()))
        self._session = self._closing = None


def _opener_of(redis: object) -> Opener:
    """What opens the store on *redis*; our other constructors bring their own."""
    if isinstance(redis, Opener):
        return redis
    # Imported only now: redis-py takes half a second, and no event loop is to wait for the scripts.
    from ._backends.redis.factory import Server

    return Server(redis)


def _forget_parents() -> None:
    for client in tuple(_clients):
        try:
            client._forget_parent()  # noqa: SLF001 - a part of the class
        except Exception:  # One that fails must not keep the others from it.
            _log.exception("a LockClient could not be taken over by a forked child")


_clients: weakref.WeakSet[LockClient] = weakref.WeakSet()
# What a forked child inherited stays alive: its destruction would close the parent's sockets.
# Bound: one for each client and fork.
_inherited: list[object] = []

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parents)
