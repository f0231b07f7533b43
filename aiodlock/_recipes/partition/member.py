"""One instance that takes its share of a group's names.

How to think about it: nobody hands names out. A member is a reader of the group's name, and counts
the readers each second. From that it knows how many names it should have, but not which. With too
many it gives some up; with too few it looks for free ones. So no other name moves.

Members may count differently for a moment. That makes the shares uneven, and nothing worse: each
name is a lock of its own, and only that keeps two members apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Iterable
from typing import Final

from ..._core import clock
from ..._core.errors import LeaseLostError, LockError, NotAllowedError, ServerUnreachable
from ..._core.lease import Lease
from ..._core.options import Backoff
from ..standby import AccessBackoff
from .group import PartitionGroup, compute_quota, list_members_by_age
from .item_source import ItemProvider, ItemSource, wait_and_clear
from .worker import ItemWorker, ServeFunction

_log = logging.getLogger("aiodlock")

# Between two counts of the members; and while names are missing.
_BALANCE_INTERVAL_S: Final = 1.0
_MIN_BALANCE_INTERVAL_S: Final = 0.1
# Names that are asked about together; and in a second, where a search is in vain for long.
_INSPECT_BATCH_SIZE: Final = 100
_MAX_INSPECTIONS_PER_S: Final = 200
# Between two warnings that a name cannot be taken: thousands may have the same trouble.
_WARNING_INTERVAL_S: Final = 60.0


class PartitionMember:
    """This instance in a group, for one `async with`. Bound: two tasks for each name it has."""

    def __init__(
        self,
        group: PartitionGroup,
        provider: ItemProvider,
        serve: ServeFunction,
        *,
        refresh_interval: float,
        retry: Backoff,
    ) -> None:
        self._group = group
        self._item_source = ItemSource(group, provider, refresh_interval, self._on_items_changed)
        self._serve = serve
        self._retry = retry
        self._access_backoff = AccessBackoff(group.name)
        self.joined: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks = asyncio.TaskGroup()
        self._member_tokens: list[str] = []
        self._extra_items: set[str] = set()  # Taken beyond the quota, because nobody else did.
        self._wakeup = asyncio.Event()
        self._workers: dict[str, tuple[ItemWorker, asyncio.Task[None]]] = {}  # The newest last.
        self._next_check_at: dict[str, float] = {}  # When a name is worth the next look.
        self._changed_at = self._next_warning_at = 0.0

    @property
    def owned(self) -> frozenset[str]:
        """As `Partitioner.owned`."""
        leases = ((name, self._workers[name][0].lease) for name in self._list_assigned_items())
        return frozenset(name for name, lease in leases if lease and lease.is_held)

    async def run(self) -> None:
        """Until it is cancelled, or meets what waiting cannot mend; every task has ended then."""
        item_source = self._item_source
        await item_source.load()
        background_loops = (
            item_source.reload_periodically,
            item_source.announce_changes,
            item_source.poll_for_changes,
            self._claim_orphaned_items,
        )
        try:
            async with self._tasks:
                for background_loop in background_loops:
                    self._tasks.create_task(
                        background_loop(), name=f"aiodlock partition {self._group.name!r}"
                    )
                await self._maintain_membership()
        except ExceptionGroup as errors:
            error: BaseException = errors
            while isinstance(error, ExceptionGroup):  # Many names meet the same.
                error = error.exceptions[0]
            name = self._group.name
            _log.error("Partitioner %r stopped: %s", name, error, extra={"lock_name": name})
            raise error from error.__cause__

    async def _maintain_membership(self) -> None:
        """Join, and again after each loss; the names have leases of their own."""
        group = self._group
        while True:
            try:
                async with group.rejoin_lock if self.joined.done() else group.join_lock as lease:
                    if self.joined.done():
                        await self._verify_item_leases()
                        # The others do the same; and the first one back must not take all.
                        await asyncio.sleep(2 * _BALANCE_INTERVAL_S)
                    else:
                        self.joined.set_result(None)
                    await self._run_balance_loop(lease)
            except LeaseLostError:
                pass
            except NotAllowedError as error:
                if not self.joined.done():
                    raise
                await self._access_backoff.wait(error)

    async def _run_balance_loop(self, lease: Lease) -> None:
        while True:
            try:
                await wait_and_clear(self._wakeup, await self._balance(lease))
            except ServerUnreachable:
                await wait_and_clear(self._wakeup, _BALANCE_INTERVAL_S)
            except NotAllowedError as error:
                await self._access_backoff.wait(error)

    async def _verify_item_leases(self) -> None:
        """A server that forgot the member may have forgotten its names: end their `serve` now."""
        with contextlib.suppress(ServerUnreachable):
            for worker, _ in list(self._workers.values()):
                if worker.lease is not None:
                    with contextlib.suppress(LeaseLostError, RuntimeError):  # Lost, or released.
                        await worker.lease.extend()

    async def _balance(self, lease: Lease) -> float:
        """Count the members, then give up or take; seconds until the next time."""
        snapshot = await self._group.inspect_members()
        member_tokens = [record.owner_token for record in list_members_by_age(snapshot)]
        if snapshot.holder_count > len(snapshot.holders):  # Too many to be told: each rounds up.
            member_tokens = [lease.owner_token] * snapshot.holder_count
        if lease.owner_token not in member_tokens:
            await lease.extend()  # It finds the loss, or mends a node of a quorum.
            return _BALANCE_INTERVAL_S
        if member_tokens != self._member_tokens:
            if self._member_tokens:  # A newcomer has the newest list.
                self._item_source.reload_requested.set()
            self._member_tokens = member_tokens
            self._reset_search()
        deadline = clock.now() + min(_BALANCE_INTERVAL_S, snapshot.holders[0].ttl_left or 0.0)
        target_count = compute_quota(
            len(self._item_source.locks), len(member_tokens), member_tokens.index(lease.owner_token)
        )
        target_count += len(self._extra_items.intersection(self._list_assigned_items()))
        self._stop_workers(self._list_assigned_items()[target_count:])
        next_search_at = await self._acquire_free_items(target_count)
        return max(_MIN_BALANCE_INTERVAL_S, min(deadline, next_search_at) - clock.now())

    async def _acquire_free_items(self, target_count: int) -> float:
        """Take free names until we have so many, for a second at most; when to go on."""
        if len(self._list_assigned_items()) >= target_count:
            return math.inf
        now = clock.now()
        due = sorted(
            (check_at, name)
            for name, check_at in self._get_unassigned_items().items()
            if check_at <= now
        )
        for start in range(0, len(due), _INSPECT_BATCH_SIZE):
            # To look first costs a request, but observers hear of no thousands of tries in vain.
            free_items = await self._find_free_items(
                name for _, name in due[start : start + _INSPECT_BATCH_SIZE]
            )
            capacity = max(0, target_count - len(self._list_assigned_items()))
            for worker in [self._start_worker(name) for name in free_items[:capacity]]:
                await worker.attempt_finished.wait()
            if (
                len(self._list_assigned_items()) >= target_count
                or clock.now() > now + _BALANCE_INTERVAL_S
            ):
                break
        return min(self._get_unassigned_items().values(), default=math.inf)

    async def _claim_orphaned_items(self) -> None:
        """Take names that stay free although we have enough: the others have another list."""
        await asyncio.shield(self.joined)
        while True:
            # By then a member that has room has found them, or it is a member no more.
            grace_period_s = max(self._group.join_lock.ttl, 4 * self._compute_search_interval())
            await asyncio.sleep(max(grace_period_s, self._item_source.refresh_interval))
            unassigned = list(self._get_unassigned_items())
            free_items = await self._find_free_items(
                random.sample(unassigned, min(len(unassigned), _INSPECT_BATCH_SIZE))
            )
            deadline = clock.now() + grace_period_s
            while free_items and clock.now() < deadline:
                await asyncio.sleep(grace_period_s / 4)
                free_items = await self._find_free_items(free_items)
            for name in free_items:
                self._extra_items.add(name)
                self._start_worker(name)
            if free_items:
                _log.warning(
                    "No other member of %r acquired %r, so this member is taking over; "
                    "check that all members have the same list of names",
                    self._group.name,
                    free_items,
                    extra={"lock_name": self._group.name},
                )

    async def _find_free_items(self, item_names: Iterable[str]) -> list[str]:
        """Those that nobody has, and that we may still take when the answers are here."""
        async with asyncio.TaskGroup() as tasks:
            checks = {name: tasks.create_task(self._is_free(name)) for name in item_names}
        unassigned = self._get_unassigned_items()
        return [name for name, check in checks.items() if check.result() and name in unassigned]

    async def _is_free(self, name: str) -> bool:
        """If not, note when to look again: less and less often, but when its lease may be over."""
        delay = min(
            self._compute_search_interval(),
            2 * _MIN_BALANCE_INTERVAL_S + (clock.now() - self._changed_at) / 2,
        )
        try:
            info = await self._group.make_item_lock(name).inspect()
        except LockError as error:
            self._log_acquire_error(
                error
            )  # The search goes on: in a cluster, other servers may answer.
        else:
            if not info.held:
                return True
            delay = delay if info.ttl_left is None else min(delay, info.ttl_left)
        if name in self._next_check_at:
            self._next_check_at[name] = clock.now() + delay
        return False

    def _compute_search_interval(self) -> float:
        """The longest time between two looks at a name, while we have too few."""
        return max(_BALANCE_INTERVAL_S, len(self._item_source.locks) / _MAX_INSPECTIONS_PER_S)

    def _on_items_changed(self) -> None:
        self._stop_workers(
            name for name in self._list_assigned_items() if name not in self._item_source.locks
        )
        self._reset_search()
        self._wakeup.set()

    def _reset_search(self) -> None:
        """All names are due: those we had first, then by chance, so that members seldom collide."""
        self._extra_items.clear()  # Another may have room for them now.
        previous, self._changed_at = self._next_check_at, clock.now()
        self._next_check_at = {
            name: min(previous.get(name, 0), -random.random()) for name in self._item_source.locks
        }

    def _start_worker(self, name: str) -> ItemWorker:
        def on_worker_done(_: object) -> None:  # Not by the task: it may end before its first step.
            del self._workers[name]
            worker.attempt_finished.set()
            if worker.acquire_error is not None:
                self._log_acquire_error(worker.acquire_error)
            if name in self._next_check_at:
                self._next_check_at[name] = (
                    -1 if worker.lease else clock.now() + _MIN_BALANCE_INTERVAL_S
                )

        lock = self._item_source.locks[name]
        worker = ItemWorker(lock, name, self._serve, self._retry)
        task = self._tasks.create_task(
            worker.run(), name=f"aiodlock partition worker {lock.name!r}"
        )
        task.add_done_callback(on_worker_done)
        self._workers[name] = worker, task
        return worker

    def _stop_workers(self, item_names: Iterable[str]) -> None:
        for name in item_names:
            worker, task = self._workers[name]
            worker.is_stopping = True
            task.cancel()

    def _log_acquire_error(self, error: LockError) -> None:
        if clock.now() >= self._next_warning_at:
            self._next_warning_at, name = clock.now() + _WARNING_INTERVAL_S, error.name
            _log.warning(
                "Partitioner could not acquire lock %r: %s", name, error, extra={"lock_name": name}
            )

    def _list_assigned_items(self) -> list[str]:
        return [name for name, (worker, _) in self._workers.items() if not worker.is_stopping]

    def _get_unassigned_items(self) -> dict[str, float]:
        return {
            name: check_at
            for name, check_at in self._next_check_at.items()
            if name not in self._workers
        }
