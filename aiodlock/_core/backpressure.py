"""Limits on the load that the acquisitions of one client put on the server.

Without limits, a burst of acquisitions would fill the connection with requests, which would time
out and be retried. Extensions would be stuck in the same backlog, so the client's leases would
expire.

To prevent that, an acquisition needs a slot in each of two limiters. `Backend.acquire_limits` sets
their sizes.

1. The lock's `WaiterLimiter` bounds how many of the client's acquisitions compete for that lock on
   the server. An acquisition keeps its slot until it gets the lock or gives up.
2. The server's `Limiter` bounds the acquire requests in flight. An acquisition keeps its
   slot for one request.

An acquisition that finds no free slot waits in the client, and is called a local waiter.

The limiters cannot cause a deadlock when a task holds one lock and waits for another. A lock that
is already held uses no slots, and a waiter frees its slot in the server's `Limiter` after each
request. Extensions and releases bypass both limiters.
"""

from __future__ import annotations

import asyncio
import enum
import math
from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final

from . import clock
from .backend import Refused, TransientError
from .controller import LeaseController
from .tasks import get_current_owner

# During an outage, every local waiter is checked to see whether it should give up. There can be
# very many waiters, so the check runs at most this often.
_OUTAGE_CHECK_INTERVAL_S: Final = 0.25


class StartPacer:
    """Spreads the start of a burst of acquisitions over several iterations of the event loop.

    Starting tens of thousands of acquisitions in one iteration would block the event loop for
    seconds, and no lease could be extended in that time. This class only yields to the event loop.
    It never waits for the server.
    """

    THRESHOLD: Final = 2000
    """Once a client has this many acquisitions in progress, new ones are started in batches."""
    _BATCH_SIZE: Final = 500

    def __init__(self) -> None:
        self.is_active = False
        """Whether acquisitions are being started in batches, so new ones must wait their turn."""
        self._turns: deque[asyncio.Future[None]] = deque()

    def wait_for_turn(self) -> asyncio.Future[None]:
        """Return a future that completes when the caller may start its acquisition."""
        loop = asyncio.get_running_loop()
        if not self.is_active:
            self.is_active = True
            loop.call_soon(self._start_batch)
        self._turns.append(turn := loop.create_future())
        return turn

    def _start_batch(self) -> None:
        self.is_active = bool(self._turns)
        for _ in range(min(len(self._turns), self._BATCH_SIZE)):
            if not (turn := self._turns.popleft()).done():
                turn.set_result(None)
        if self.is_active:
            asyncio.get_running_loop().call_soon(self._start_batch)


class Lane(enum.IntEnum):
    """The queue in which an acquisition waits for a slot in a limiter.

    A limiter caps how many acquisitions can proceed at once, and has one queue (lane) for each kind
    of acquisition. The lanes take turns, and each lane is served in FIFO order.

    No lane has priority, because it could starve the others. For example, suppose that many tasks
    are polling for lock A, and its holder needs lock B to finish its work. If polls had priority,
    they could occupy every slot, and the holder could never request lock B.
    """

    NEW = 0
    """Acquisitions that have not sent a request yet."""
    POLL = 1
    """Waiters that are due to poll again, for example to keep their place in the server's queue."""
    NOTIFIED = 2
    """Waiters that the server has notified, because it is probably their turn."""
    LAST_ATTEMPT = 3
    """Acquisitions on their final attempt, because `wait_timeout` is 0 or has elapsed."""


class LocalWaiter:
    """An acquisition that is waiting in the client until a `Limiter` lets it send a request.

    Attributes:
        started_at: When the acquisition began.
        max_outage_s: How long the acquisition tolerates an outage before it gives up.
        is_admitted: Whether the limiter has allowed the waiter to send its request.
        response: The refusal or error that made this waiter give up, if any. It comes from another
            acquisition's request, because a local waiter sends no requests of its own.
    """

    __slots__ = (
        "future",
        "is_admitted",
        "lane",
        "limiter",
        "max_outage_s",
        "response",
        "started_at",
    )

    def __init__(
        self, limiter: Limiter, lane: Lane, started_at: float, max_outage_s: float
    ) -> None:
        self.limiter = limiter
        self.lane = lane
        self.started_at = started_at
        self.max_outage_s = max_outage_s
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_admitted = False
        self.response: Refused | TransientError | None = None

    def dismiss(self, response: Refused | TransientError | None = None) -> None:
        """Wake the waiter without giving it a limiter slot. Do nothing if it is already awake."""
        if not self.future.done():
            self.response = response
            self.future.set_result(None)


class Limiter:
    """A FIFO semaphore that also tells its waiters about server outages.

    An acquisition that is waiting for a slot sends no requests, so it cannot detect an outage
    itself. The acquisitions that hold a slot therefore report their request errors to the limiter.

    Unlike with `asyncio.Semaphore`, cancelling a waiter takes constant time.
    """

    # Almost every acquisition creates a limiter, but most limiters never change these attributes.
    # Class-level defaults avoid the cost of setting them on each instance.
    error: TransientError | None = None
    """The most recent request error. Reset to None when the server responds again."""
    outage_started_at = 0.0
    """When the first failed request of the outage was sent. Valid only if `error` is set."""
    responded_at = -math.inf
    """When the server last responded."""
    _first_failure_at = 0.0
    _next_outage_check_at = 0.0
    _slots_in_use = 0
    _resuming_count = 0  # The number of waiters that were given a slot but have not resumed yet.
    # The waiters in each non-empty queue (see `Lane`), oldest first. The queues take turns, and the
    # first queue in this dict gets the next free slot.
    _lanes: dict[Lane, OrderedDict[LocalWaiter, None]] | None = None

    def __init__(self, limit: int) -> None:
        self._limit = limit

    @property
    def waiter_count(self) -> int:
        """The number of acquisitions that are waiting for a slot in this limiter."""
        return sum(map(len, self._lanes.values())) if self._lanes else 0

    def try_acquire(self) -> bool:
        """Take a slot if one is free and no waiter is ahead. Return whether a slot was taken."""
        if self._slots_in_use < self._limit and not self._resuming_count:
            self._slots_in_use += 1
            return True
        return False

    async def wait(self, waiter: LocalWaiter, deadline: float) -> None:
        """Wait until `waiter` is admitted or dismissed, or the local clock reaches `deadline`."""
        timer = None
        try:
            if self._slots_in_use < self._limit:
                # A slot is free, but earlier waiters have just been given slots too, and their
                # tasks have not run yet. Yield to the event loop, so that they send their requests
                # first.
                self._admit(waiter)
                await asyncio.sleep(0)
                return
            self._enqueue(waiter)
            if deadline < math.inf:
                timer = waiter.future.get_loop().call_later(deadline - clock.now(), waiter.dismiss)
            await waiter.future
        except BaseException:
            if waiter.is_admitted:
                self.release()
            raise
        finally:
            if timer is not None:
                timer.cancel()
            if waiter.is_admitted:
                self._resuming_count -= 1
            else:
                self._dequeue(waiter)

    def release(self) -> None:
        """Free a slot and give it to the next waiter. The queues (see `Lane`) take turns."""
        self._slots_in_use -= 1
        lanes = self._lanes
        while lanes and self._slots_in_use < self._limit:
            lane = next(iter(lanes))
            waiters = lanes.pop(lane)
            waiter, _ = waiters.popitem(last=False)
            if waiters:
                lanes[lane] = waiters
            self._admit(waiter)

    def move(self, waiter: LocalWaiter, lane: Lane) -> None:
        """Move `waiter` to the back of the queue for `lane`, if it is still waiting."""
        if not waiter.future.done():
            self._dequeue(waiter)
            waiter.lane = lane
            self._enqueue(waiter)

    def record_response(self, now: float) -> None:
        """Record that the server responded to a request, which ends any outage."""
        self.responded_at, self.error = now, None

    def record_failure(self, error: TransientError, sent_at: float) -> None:
        """Record a failed request, which starts or continues an outage.

        Any waiter that has waited through at least `waiter.max_outage_s` seconds of the outage
        stops waiting and receives `error`.
        """
        now = clock.now()
        if self.error is None:
            self.outage_started_at, self._first_failure_at = max(sent_at, self.responded_at), now
        self.error = error
        # A blocked event loop can make all requests in flight time out, even if the server is
        # healthy. Therefore, do not pass the error to the waiters until a request that was sent
        # after the first failure has also failed.
        if self._lanes and sent_at >= self._first_failure_at and now >= self._next_outage_check_at:
            self._next_outage_check_at = now + _OUTAGE_CHECK_INTERVAL_S
            for waiters in self._lanes.values():
                for waiter in waiters:
                    if now - max(self.outage_started_at, waiter.started_at) >= waiter.max_outage_s:
                        waiter.dismiss(error)

    def _admit(self, waiter: LocalWaiter) -> None:
        # This method can run after the event loop has closed, if an unfinished task releases its
        # slot while being garbage-collected. Waking a waiter on a closed loop would raise an error.
        if not waiter.future.done() and not waiter.future.get_loop().is_closed():
            self._slots_in_use += 1
            self._resuming_count += 1
            waiter.is_admitted = True
            waiter.future.set_result(None)

    def _enqueue(self, waiter: LocalWaiter) -> None:
        if self._lanes is None:
            self._lanes = {}
        if waiter.lane not in self._lanes:
            self._lanes[waiter.lane] = OrderedDict()
        self._lanes[waiter.lane][waiter] = None

    def _dequeue(self, waiter: LocalWaiter) -> None:
        if self._lanes and (waiters := self._lanes.get(waiter.lane)):
            waiters.pop(waiter, None)
            if not waiters:
                del self._lanes[waiter.lane]


class WaiterLimiter(Limiter):
    """Limits how many of a client's acquisitions compete for one lock on the server.

    The limiter is created when the first task starts to acquire the lock. That task gets a slot
    immediately, so a new limiter already has one slot in use. When all slots are in use, further
    tasks wait inside the client, in a single queue.
    """

    _slots_in_use = 1
    user_count = 1
    """The number of acquisitions of this lock in progress, including those waiting for a slot."""
    unsent_count = 0
    """The number of this lock's acquisitions that are waiting to send their first request."""
    last_refusal: Refused | None = None
    """The most recent response in which the server refused the lock."""
    is_blocked = False
    """Whether one of this client's tasks was refused the lock and is still waiting for it.

    Reset whenever a task releases its slot or a request fails, because the lock may then be free.
    """
    _non_blocking: dict[LocalWaiter, None] | None = None  # Used as an ordered set.
    _new_waiters: dict[object, LocalWaiter] | None = None

    def acquire_beyond_limit(self) -> None:
        """Take a slot even if none is free."""
        self._slots_in_use += 1

    def dismiss_when_blocked(self, waiter: LocalWaiter) -> None:
        """Make `waiter` give up as soon as a task ahead of it has to wait for the lock.

        This is for waiters with `wait_timeout=0`. They do not give up just because the limiter is
        full, since the lock may still be available. For example, all of the slots may be taken by
        readers, which can share the lock.
        """
        if self._non_blocking is None:
            self._non_blocking = {}
        waiters = self._non_blocking
        waiters[waiter] = None
        waiter.future.add_done_callback(lambda _: waiters.pop(waiter))

    def record_refusal(self, refused: Refused, *, is_waiting: bool) -> None:
        """Record that the server refused the lock to one of this client's acquisitions.

        Pass `is_waiting=True` if that acquisition will keep waiting for the lock. In that case, the
        acquisitions queued behind it cannot get the lock immediately, so this method tells those
        with `wait_timeout=0` to give up.
        """
        self.last_refusal = refused
        if is_waiting:
            self.is_blocked = True
            waiters, self._non_blocking = self._non_blocking, None
            for waiter in waiters or ():
                waiter.dismiss(refused)

    def admit_if_holder(self, waiter: LocalWaiter, holders: Iterable[LeaseController]) -> None:
        """Let `waiter` bypass the limit if the current task already holds the lock.

        A task may try to acquire a lock that it already holds. If other tasks that are waiting for
        that lock occupy all of the limiter's slots, the holder would wait forever for a slot. The
        holder therefore gets an extra slot. If the server's response shows that the task is
        waiting for its own lock, the client can report this deadlock instead of hanging.

        `holders` contains this client's leases on the lock.
        """

        # A shared lock can have thousands of holders, so scanning `holders` once per waiter would
        # be slow. Instead, collect the waiters that arrive in this iteration of the event loop, and
        # check them all in a single scan.
        if self._new_waiters is None:
            self._new_waiters = {}
            waiter.future.get_loop().call_soon(self._admit_holders, self._new_waiters, holders)
        self._new_waiters[get_current_owner()] = waiter

    def _admit_holders(
        self, waiters: dict[object, LocalWaiter], holders: Iterable[LeaseController]
    ) -> None:
        self._new_waiters = None
        for controller in tuple(holders):
            if (waiter := waiters.get(controller.owner)) is not None:
                self._dequeue(waiter)
                self._admit(waiter)
