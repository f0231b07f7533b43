"""The contract of Lock and Lease, kept by readers, by a writer, by a semaphore of one permit.

Each lets one in at a time where another kind would be second: so every rule of a lock is theirs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Final, cast

import pytest

from aiodlock import Lock, LockClient
from aiodlock.testing import LockServer
from tests.backends.redis.harness import (
    NO_CONNECTION,
    NO_QUEUE,
    REDIS_RULES,
    AnyRedis,
    RedisWorld,
    in_memory,
    key_of,
    on_cluster,
    on_quorum,
    on_server,
)
from tests.contract.cases import Rule, rules
from tests.support.compat import ON_CLUSTERS
from tests.support.redis.script_driver import THIRD
from tests.support.servers.redis import Cluster

MAKERS: Final[dict[str, Callable[..., Lock]]] = {
    "reader": LockClient.reader,
    "writer": LockClient.writer,
    "semaphore": functools.partial(LockClient.semaphore, permits=1),
}
NO_OPTION: Final = "such a lock takes neither `reentrant` nor `hold_at_least`"
OF_LOCKS: Final = "`all` and `election` are made of locks"
NO_THIEF: Final = "where several may hold, whoever else does is no thief: the loss is DELETED"
WITHOUT: Final = {
    "a_lease_goes_on_with_its_ticket": "only that of a plain lock does",
    "one_run_serves_all_who_call": "it is a plain lock",
    "a_shorter_job_interval_takes_effect": "it is a plain lock",
    "a_job_is_run_in_turn_and_never_too_early": "it is a plain lock",
    "a_lock_of_another_library_is_respected": "other libraries know one kind of lock only",
    "a_thief_is_told_of_and_left_alone": NO_THIEF,
    "an_operator_breaks_it_for_the_next": NO_THIEF,
    "a_task_enters_its_own_lock_again": NO_OPTION,
    "a_name_stays_taken_for_as_long_as_was_asked": NO_OPTION,
    "several_names_are_got_all_or_none": OF_LOCKS,
    "a_leader_is_seen_and_succeeded": OF_LOCKS,
}
SHARED: Final = dict.fromkeys(
    [
        "one_holds_and_others_do_not",
        "many_tasks_of_many_clients_go_one_by_one",
        "clients_of_two_prefixes_do_not_meet",
        "those_who_poll_are_served_in_their_turn",
        "a_closing_client_leaves_the_queue_before_it_releases",
    ],
    "two readers of one client: they share",
)
STORES: Final = {"server": {}, "cluster": {}, "memory": NO_CONNECTION, "quorum": NO_QUEUE}
"""To what differs here Sentinel is one server, and every quorum the same."""


class OfKind:
    """A client whose locks are of one kind; else as it is."""

    def __init__(self, client: LockClient, make: Callable[..., Lock]) -> None:
        self._client = client
        self._make = make

    def lock(self, name: str, **options: Any) -> Lock:
        return self._make(self._client, name, **options)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._client, attribute)


@dataclass
class SharedWorld(RedisWorld):
    """The same store; what stands there is looked at as what several may hold."""

    async def value(self, name: str) -> str | None:
        found = [await _value(admin, name) for admin in self.admins]
        return max(found, key=found.count)

    async def set_clock_back(self, name: str) -> None:
        await super().set_clock_back(name)
        for admin in self.admins:
            for holder in await admin.zrange(key_of(name), 0, -1):
                await admin.zincrby(key_of(name), 3_600_000, str(holder))

    async def put(self, name: str, value: str) -> None:
        for admin in self.admins:
            seconds, _ = await admin.time()
            await admin.delete(key_of(name))
            await admin.zadd(key_of(name), {f"{THIRD}:1w": (int(seconds) + 30) * 1000})
            await admin.pexpire(key_of(name), 30_000)

    async def left(self, *, ignoring_tombstones: bool = False) -> list[str]:
        found = await super().left(ignoring_tombstones=ignoring_tombstones)
        # Beside a holder its grant; alone it would be left.
        return [key for key in found if key.removesuffix(":grants") == key or len(found) == 1]


async def _value(admin: AnyRedis, name: str) -> str | None:
    for holder in await admin.zrange(key_of(name), 0, 0):
        fencing_token = await admin.zscore(f"{key_of(name)}:grants", str(holder))
        return f"{holder!s}/{fencing_token:.0f}"
    return None


def of_kind(world: RedisWorld, kind: str) -> SharedWorld:
    """*world*, with clients of that *kind* of lock; beside a first reader the others write."""
    made = 0

    async def make(remap: Any, **options: Any) -> LockClient:
        nonlocal made
        made += 1
        of_this = "writer" if kind == "reader" and made > 1 else kind
        return cast(LockClient, OfKind(await world.make(remap, **options), MAKERS[of_this]))

    calls = ("acquire", "extend", "release")
    scripts = {call: f"share_{world.scripts.get(call, call)}" for call in calls}
    label = f"{world.label}, {kind}"
    return SharedWorld(**{**vars(world), "label": label, "make": make, "scripts": scripts})


def cases(store: str, *marks: pytest.MarkDecorator) -> list[Any]:
    """Return every combination of lock type and rule that applies to a backend."""
    return [
        pytest.param(store, kind, *rule.values, id=f"{store}-{kind}-{rule.id}", marks=marks)
        for kind in MAKERS
        if (store, kind) != ("quorum", "semaphore")  # Refused there.
        for rule in rules(
            *REDIS_RULES, without=STORES[store] | WITHOUT | (SHARED if kind == "reader" else {})
        )
    ]


@pytest.mark.parametrize(
    ("store", "kind", "rule"), [*cases("server"), *cases("memory", pytest.mark.deep)]
)
async def test_shared_locks_keep_the_contract_on_the_virtual_clock(
    store: str, kind: str, rule: Rule[RedisWorld], server: LockServer
) -> None:
    async with on_server(server) if store == "server" else in_memory() as world:
        await rule(of_kind(world, kind))


@pytest.mark.deep
@pytest.mark.parametrize(
    ("store", "kind", "rule"), [*cases("server"), *cases("cluster", ON_CLUSTERS), *cases("quorum")]
)
async def test_kind_that_lets_one_in_keeps_the_contract_of_a_lock(
    store: str,
    kind: str,
    rule: Rule[RedisWorld],
    server: LockServer,
    a_cluster: Cluster,
    servers: list[LockServer],
) -> None:
    stores: dict[str, AbstractAsyncContextManager[RedisWorld]] = {
        "server": on_server(server),
        "cluster": on_cluster(a_cluster),
        "quorum": on_quorum(servers[:3]),
    }
    async with stores[store] as world:
        await rule(of_kind(world, kind))
