"""Leases on five independent servers: what a majority says is so."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import warnings
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any

import pytest
from redis.asyncio import Redis, RedisCluster

from aiodlock import (
    Backoff,
    LeaseLostError,
    LockClient,
    LockTimeout,
    LostReason,
    NotAllowedError,
    QuorumError,
    Vote,
    WrongLockTypeError,
)
from aiodlock.testing import LockServer
from tests.mutation.mutant import script_sha
from tests.support import leaks
from tests.support.internals import _acquire, find_out_of_order, find_overlaps
from tests.support.polling import wait_until
from tests.support.processes import contenders, forking
from tests.support.redis import traffic
from tests.support.servers import quorum as quorum_servers
from tests.support.servers import redis as redis_servers
from tests.support.servers.quorum import (
    FENCE,
    KEY,
    MAJORITIES,
    QuorumNodes,
    count_contenders,
    is_absent,
    skew_fencing_counters,
    warm_up,
)
from tests.support.timing import approx_s

pytestmark = pytest.mark.deep

ADDRESSES = [f"redis://node{number}:6379" for number in range(5)]
"""Of servers that nobody asks: for what is refused at construction."""


@pytest.fixture
async def locks(nodes: QuorumNodes) -> AsyncIterator[LockClient]:
    async with nodes.open_client() as client:
        await warm_up(client)
        yield client


# What it is made of.

USER_CLIENT: Any = Redis(host="a", password="secret")


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("redis://a:1", "redis://a:1"),
        ("redis://localhost:1", "redis://127.0.0.1:1"),
        ("redis://localhost:1", "redis://[::1]:1"),
        ("redis://a", "redis://a:6379/0"),
        ("redis://a:1/0", "redis://a:1/1"),
        ("redis://:secret@a:1", "redis://user:secret@a:1"),
        ("redis://LOCALHOST:1", "redis://localhost:1"),
        ("unix:///tmp/s", "unix:///tmp/s?db=1"),
        ("memory://one", "memory://one"),
        (USER_CLIENT, USER_CLIENT),
        (USER_CLIENT, "redis://a:6379"),
    ],
)
def test_duplicate_node_is_rejected(one: Any, other: Any) -> None:
    """However its address is written; the message names it, without its password."""
    with pytest.raises(ValueError, match=r"servers, got .* twice") as refused:
        LockClient.quorum([one, "redis://b:2", other])
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    ("nodes", "error", "words"),
    [
        ([], ValueError, "at least 3 independent servers"),
        (ADDRESSES[:2], ValueError, "at least 3 independent servers"),
        ([*ADDRESSES, "http://:secret@a"], ValueError, "redis://"),
        # Its replicas may lose a lock, so that it is no server of its own to the others.
        ([*ADDRESSES, RedisCluster(host="a")], ValueError, "got a RedisCluster"),
        *(
            ([*ADDRESSES, wrong], TypeError, type(wrong).__qualname__)
            for wrong in (b"redis://:secret@a", None, 6379, ("a", 6379))
        ),
        # Above all one URL, which is a sequence, too.
        *(
            (wrong, TypeError, f"as a list of clients or URLs, got a {type(wrong).__qualname__}")
            for wrong in ("redis://:secret@a,redis://b", b"redis://a", USER_CLIENT, {"a"}, None, 5)
        ),
    ],
)
def test_invalid_node_list_is_rejected(nodes: Any, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words) as refused:
        LockClient.quorum(nodes)
    assert "secret" not in str(refused.value)


def test_even_number_of_nodes_warns() -> None:
    """It is shown where the user's call is; an odd number needs none, nor a running loop."""
    with pytest.warns(UserWarning, match="quorum of 4 tolerates .* quorum of 3") as seen:
        LockClient.quorum(ADDRESSES[:4])
    assert [warning.filename for warning in seen] == [__file__]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        # `memory://` alone is shared with nobody: these are three.
        for nodes in (ADDRESSES[:3], ADDRESSES, ["memory://"] * 3):
            assert repr(LockClient.quorum(nodes)).startswith("<LockClient new")


@pytest.mark.parametrize(
    ("error", "options"),
    [
        *((TypeError, {"fencing": wrong}) for wrong in (None, 1, "yes")),
        *((ValueError, {"ttl": 0}), (ValueError, {"label": "a b"}), (TypeError, {"prefix": None})),
        *((ValueError, {"wait_timeout": -1}), (TypeError, {"request_timeout": None})),
    ],
)
def test_invalid_options_are_rejected(error: type[Exception], options: dict[str, Any]) -> None:
    (name,) = options
    with pytest.raises(error, match=name):
        LockClient.quorum(ADDRESSES, **options)


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.virtual
async def test_same_server_under_two_addresses_is_detected(nodes: QuorumNodes, count: int) -> None:
    """`RuntimeError` at the first acquire and at each after it; nothing is left anywhere."""
    twin = [nodes.servers[0].url, nodes.proxies[0].url, *nodes.urls[1:]][:count]
    async with nodes.open_client(nodes=twin) as locks:
        for _ in range(3):
            with pytest.raises(RuntimeError, match="same server"):
                await locks.lock("n").acquire(wait_timeout=5)
            await nodes.wait_until_clean()


# Acquiring.


@pytest.mark.virtual
async def test_wait_on_slow_nodes_raises_lock_timeout(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """The last try has less time than a reply takes; what the tries before were told counts."""
    async with nodes.open_client() as others:
        await warm_up(others)
        async with locks.lock("n").acquire(wait_timeout=5):
            for proxy in nodes.proxies:
                proxy.delay_requests(0.15, n=None)
            with pytest.raises(LockTimeout):
                await others.lock("n").acquire(wait_timeout=1.0)
            for proxy in nodes.proxies:
                proxy.heal()


@pytest.mark.virtual
async def test_waiter_retries_according_to_its_backoff(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """0.2 s: five tries, each perhaps with a release where no answer came in time."""
    await nodes.set_value(KEY, "another", *range(5))
    before = nodes.script_call_counts()
    retry = Backoff(initial=0.2, maximum=0.2, jitter=0)
    with pytest.raises(LockTimeout):
        await locks.lock("n", retry=retry).acquire(wait_timeout=0.7)
    tried = [after - calls for after, calls in zip(nodes.script_call_counts(), before, strict=True)]
    assert max(tried) <= 10


@pytest.mark.virtual
async def test_minority_grants_are_released_between_attempts(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """Case 085: while it pauses, nothing of it stands in anybody's way; nor after a single try."""
    await nodes.set_value(KEY, "another", 0, 2, 4)
    assert await locks.lock("n").try_acquire() is None
    await nodes.wait_for_values("another", None, "another", None, "another")
    retry = Backoff(initial=0.5, maximum=0.5, jitter=0)
    waiting = asyncio.create_task(locks.lock("n", retry=retry).acquire(wait_timeout=60))
    await wait_until(lambda: locks._runtime is not None and locks._runtime._acquire_loops)
    (tries,) = locks._runtime._acquire_loops  # type: ignore[union-attr]
    first = tries.acquisition
    await wait_until(lambda: tries.acquisition is not first)
    await nodes.wait_for_values("another", None, "another", None, "another")
    waiting.cancel()
    await asyncio.wait([waiting])


@pytest.mark.parametrize("tasks", [1, 10])
async def test_processes_never_overlap(
    servers: list[LockServer], nodes: QuorumNodes, tasks: int
) -> None:
    """Two contenders, then twenty, with a node that is down, and back, for a while of it."""
    order = contenders.WorkerConfig(" ".join(nodes.urls), "aiodlock", tasks=tasks, ttl=10.0)
    workers = [
        await contenders.ContenderProcess.start(replace(order, number=number))
        for number in range(2)
    ]
    try:
        for worker in workers:
            await worker.wait_ready()
        for _ in range(2):
            await asyncio.sleep(2.0)
            servers[4].kill()
            await asyncio.sleep(0.5)
            servers[4].restart()
        # Everybody was inside.
        await wait_until(
            lambda: all(len({s.worker for s in w.intervals}) == tasks for w in workers), 30.0
        )
    finally:
        await asyncio.gather(*(worker.kill(counts_as_killed=False) for worker in workers))
    stays = [stay for worker in workers for stay in worker.intervals]
    print(f"\n{len(stays)} stays of {2 * tasks} contenders in two processes")
    assert sum(worker.losses for worker in workers) == 0
    assert find_overlaps(stays) == []
    assert find_out_of_order(stays) == []


async def test_forked_child_locks_independently_of_its_parent(
    nodes: QuorumNodes,
) -> None:
    """The child has lost the parent's lease, and locks over connections of its own."""
    assert await forking.run_fork_program("quorum", nodes.servers) == [
        "child: held",
        "parent: held",
    ]
    await nodes.wait_until_clean()


# Outcomes that are neither got nor busy.

DOWN_REASON = "nothing listens"


@pytest.mark.parametrize(
    ("outcome", "said"),
    [
        ("unreachable", [DOWN_REASON] * 5),
        ("unreachable", [DOWN_REASON] * 3 + [""] * 2),
        # It may be anybody's.
        ("undecided", [DOWN_REASON, *["held by another"] * 2, *["granted"] * 2]),
    ],
    ids=["all are down", "most are down", "nobody can decide"],
)
@pytest.mark.virtual
async def test_quorum_error_reports_outcome_and_node_status(
    nodes: QuorumNodes, outcome: str, said: list[str]
) -> None:
    """Case 089: at once where it is certain, and what was granted is given back."""
    for server, words in zip(nodes.servers, said, strict=True):
        if words == DOWN_REASON:
            server.kill()
    async with nodes.open_client(nodes=nodes.urls) as locks:
        if outcome == "undecided":
            await nodes.set_value(KEY, "another", 1, 2)
        started_at = time.monotonic()
        with pytest.raises(QuorumError) as error:
            await locks.lock("n").acquire(wait_timeout=0.5 if outcome == "undecided" else 0.0)
        assert time.monotonic() - started_at <= (
            0.5 + _acquire.LAST_ATTEMPT_TIMEOUT_S if outcome == "undecided" else 0.003
        )
        assert (error.value.outcome, error.value.name) == (outcome, "n")
        assert list(error.value.nodes) == [f"localhost:{server.port}" for server in nodes.servers]
        for words, expected in zip(error.value.nodes.values(), said, strict=True):
            assert expected in words
            assert (DOWN_REASON in words) == (expected == DOWN_REASON)
        assert DOWN_REASON in str(error.value)
        with pytest.raises(QuorumError) as error:
            await locks.lock("n").inspect()
        assert error.value.outcome == outcome
        if said != [DOWN_REASON] * 5:
            return await wait_until(lambda: is_absent(nodes, 3, 4))
        with pytest.raises(QuorumError):
            await locks.lock("n").break_lock()
        started_at = time.monotonic()
        with pytest.raises(QuorumError):
            await locks.lock("n").acquire(wait_timeout=0.3)
        assert 0.3 <= time.monotonic() - started_at <= 0.3 + _acquire.LAST_ATTEMPT_TIMEOUT_S
        return None


@pytest.mark.parametrize("refusal", [NotAllowedError, WrongLockTypeError])
@pytest.mark.parametrize("count", [2, 3])
async def test_permanent_errors_are_raised_only_for_a_majority(
    nodes: QuorumNodes, count: int, refusal: type[NotAllowedError | WrongLockTypeError]
) -> None:
    """Two, or three, of five forbid scripts, or have a list under the name, which stays."""
    async with AsyncExitStack() as stack:
        urls = nodes.urls
        for number, server in enumerate(nodes.servers[:count]):
            if refusal is WrongLockTypeError:
                assert await nodes.admins[number].rpush(KEY, "not a lock") == 1
            else:
                rules = ("+@all", "-@scripting", "~*", "&*")
                user = await stack.enter_async_context(
                    redis_servers.create_acl_user(server, *rules)
                )
                urls[number] = user.url(server)
        locks = await stack.enter_async_context(nodes.open_client(nodes=urls))
        lock = locks.lock("n")
        if count < 3:
            for _ in range(5):
                async with lock.acquire(wait_timeout=5) as lease:
                    await lease.extend()
        else:
            for call in (lock.acquire(wait_timeout=5), lock.try_acquire(), lock.inspect()):
                with pytest.raises(refusal) as error:
                    await call
                assert error.value.name == "n"
        await wait_until(lambda: is_absent(nodes, *range(count, 5)))
        if refusal is WrongLockTypeError:
            for admin in nodes.admins[:count]:
                assert await admin.lrange(KEY, 0, -1) == ["not a lock"]


async def test_wrong_password_on_a_minority_is_tolerated(nodes: QuorumNodes) -> None:
    """Two of five: no error; the password is in no message."""
    urls = [url.replace("//", "//nobody:secret@") for url in nodes.urls[:2]] + nodes.urls[2:]
    async with nodes.open_client(nodes=urls) as locks:
        for _ in range(20):
            async with locks.lock("n").acquire(wait_timeout=5) as lease:
                assert await lease.extend() > 20
        info = await locks.lock("n").inspect()
        assert [vote.error is None for vote in info.votes] == [False] * 2 + [True] * 3
        assert "secret" not in repr(info)
    await nodes.wait_until_clean()


# Looking, and breaking.


@pytest.mark.virtual
async def test_inspection_shows_every_vote_with_a_dead_and_a_dissenting_node(
    nodes: QuorumNodes,
) -> None:
    async with (
        nodes.open_client(nodes=nodes.urls) as locks,
        locks.lock("n").acquire(wait_timeout=5) as lease,
    ):
        holder = lease.holder
        await nodes.wait_for_lease(lease)
        nodes.servers[0].kill()
        await nodes.set_value(KEY, "another", 1)
        info = await locks.lock("n").inspect()
        assert (info.held, info.holder, info.waiters) == (True, holder, 0)
        assert info.fencing_token == lease.fencing_token
        assert info.ttl_left is not None
        assert 20 < info.ttl_left <= 30
        labels = [f"localhost:{server.port}" for server in nodes.servers]
        assert [vote.node for vote in info.votes] == labels
        assert [vote.holder for vote in info.votes] == [None, "another", holder, holder, holder]
        assert [vote.error is None for vote in info.votes] == [False, True, True, True, True]
        assert isinstance(info.votes[0], Vote)
        assert all(label in repr(info) for label in labels)


@pytest.mark.virtual
async def test_inspect_reports_lock_held_on_a_minority_as_free(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    await nodes.set_value(KEY, "another", 0, 1)
    info = await locks.lock("n").inspect()
    assert (info.held, info.holder, info.ttl_left, info.fencing_token) == (False, None, None, None)
    assert [vote.holder for vote in info.votes] == ["another"] * 2 + [None] * 3


@pytest.mark.parametrize(("endless", "left_s"), [(1, 30), (2, 30), (3, None)])
async def test_inspect_reports_majority_ttl_when_some_keys_never_expire(
    nodes: QuorumNodes, locks: LockClient, endless: int, left_s: int | None
) -> None:
    """Those without one stand the longest; the majority is over when the first of its keys is."""
    for index, admin in enumerate(nodes.admins[:3]):
        await admin.set(KEY, "another", px=None if index < endless else 30_000)
    ttl_left = (await locks.lock("n").inspect()).ttl_left
    assert ttl_left is None if left_s is None else 20 < (ttl_left or 0) <= left_s


@pytest.mark.parametrize("lost", ["the replies", "the connections"])
async def test_inspect_is_retried_after_connection_errors(
    nodes: QuorumNodes, locks: LockClient, lost: str
) -> None:
    """On every node at once: it changes nothing, so that it can be repeated while there is time."""
    for proxy in nodes.proxies:
        if lost == "the replies":
            traffic.drop_script_replies(proxy, "inspect")
        else:
            assert proxy.kill_connections() > 0
    assert (await locks.lock("n").inspect()).held is False


@pytest.mark.virtual
async def test_inspect_reports_the_lease_token_after_healing(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """Its counter is far ahead of what the quorum agreed on; the grant can still be broken."""
    lease = await locks.lock("n").acquire(wait_timeout=5)
    await nodes.wait_for_lease(lease)
    await nodes.delete(KEY, 0)
    await nodes.set_value(FENCE, 8 * 10**15, 0)
    await lease.extend()
    await nodes.wait_for_lease(lease)
    assert (await locks.lock("n").inspect()).fencing_token == lease.fencing_token
    assert await locks.lock("n").break_lock(fencing_token=lease.fencing_token) is True
    await nodes.wait_until_clean()
    with pytest.raises(LeaseLostError):
        await lease.extend()
    assert await lease.release() is False


async def test_break_lock_removes_a_foreign_lock_from_all_nodes(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """What another library wrote to most of the nodes."""
    await nodes.set_value(KEY, "another", 0, 1, 2)
    assert await locks.lock("n").break_lock() is True
    await nodes.wait_until_clean()


# Fencing.


async def grant_on(nodes: QuorumNodes, locks: LockClient, majority: tuple[int, ...]) -> int:
    """The fencing token of a grant that only *majority* could give."""
    others = [node for node in range(5) if node not in majority]
    await nodes.set_value(KEY, "another", *others)
    async with locks.lock("n").acquire(wait_timeout=10) as lease:
        token = lease.fencing_token
    await wait_until(lambda: is_absent(nodes, *majority))
    await nodes.delete(KEY, *others)
    return token


async def test_fencing_tokens_increase_across_all_majorities(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """From each majority of five to each other one, with counters that are years apart.

    The largest counter of a majority is not enough, for the next majority may not have it.
    """
    for first, second in itertools.permutations(MAJORITIES, 2):
        await nodes.delete_fences()
        await skew_fencing_counters(nodes)
        earlier = await grant_on(nodes, locks, first)
        assert earlier < await grant_on(nodes, locks, second), (first, second)


async def test_fencing_tokens_increase_when_a_minority_loses_its_data(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """Forty grants on random majorities; before each, one node outside the last one is emptied.

    Such a node did not know the last token, so that nothing is lost with it.
    """
    chance = random.Random(7)
    await skew_fencing_counters(nodes)
    last, majority = 0, MAJORITIES[0]
    for turn in range(40):
        emptied = chance.choice([node for node in range(5) if node not in majority])
        await nodes.admins[emptied].flushall()
        majority = chance.choice(MAJORITIES)
        token = await grant_on(nodes, locks, majority)
        assert token > last, turn
        last = token


async def test_fencing_token_is_stored_on_a_majority_before_acquire_returns(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """In the lock and in the counter; on the others a moment later, each with a TTL."""
    await skew_fencing_counters(nodes)
    async with locks.lock("n").acquire(wait_timeout=5) as lease:
        counters = [int(value or 0) for value in await nodes.get_values(FENCE)]
        assert sum(counter >= lease.fencing_token for counter in counters) >= 3
        assert (await nodes.get_values()).count(f"{lease.owner_token}/{lease.fencing_token}") >= 3
        await nodes.wait_for_lease(lease)
        assert min([await admin.pttl(KEY) for admin in nodes.admins]) > 20_000
        assert 20 < lease.remaining < 30
    await nodes.wait_until_clean()


@pytest.mark.virtual
async def test_quorum_without_fencing_has_no_tokens_and_one_round(nodes: QuorumNodes) -> None:
    """Two calls to each node for a cycle in place of three; the rest is the same."""
    for fencing, cost in ((False, 20), (True, 30)):
        async with nodes.open_client(fencing=fencing) as locks:
            await warm_up(locks)
            before = nodes.script_call_counts()
            for _ in range(10):
                lease = await locks.lock("n").acquire(wait_timeout=5)
                if not fencing:
                    with pytest.raises(RuntimeError, match="fencing"):
                        _ = lease.fencing_token
                    assert "fencing_token" not in repr(lease)
                assert await lease.release() is True
            await nodes.wait_until_clean()
            assert nodes.script_call_counts() == [calls + cost for calls in before]


@pytest.mark.virtual
async def test_quorum_without_fencing_supports_extend_inspect_and_loss(
    nodes: QuorumNodes,
) -> None:
    """`fencing_token` is None where it is told."""
    async with nodes.open_client(fencing=False) as locks:
        lease = await locks.lock("n").acquire(wait_timeout=5)
        assert await lease.extend(60) > 50
        info = await locks.lock("n").inspect()
        assert (info.held, info.fencing_token, info.holder) == (True, None, lease.holder)
        await warm_up(locks)  # Nobody is asked any more.
        await nodes.delete(KEY, *range(5))
        with pytest.raises(LeaseLostError) as lost:
            await lease.extend()
        assert (lost.value.reason, lost.value.fencing_token) == (LostReason.DELETED, None)
        assert await lease.release() is False
        with pytest.raises(LeaseLostError):  # Its client broke it, but it did not know.
            async with locks.lock("n").acquire(wait_timeout=5):
                assert await locks.lock("n").break_lock() is True


# Odd worlds.


@pytest.mark.virtual
async def test_replies_received_while_the_loop_was_blocked_are_counted(nodes: QuorumNodes) -> None:
    """Longer than a request may take: as on one server, it was the loop and not the nodes."""
    async with nodes.open_client(nodes=nodes.urls, request_timeout=0.3) as locks:
        await warm_up(locks)
        acquiring = asyncio.create_task(locks.lock("n").try_acquire())
        await asyncio.sleep(0)
        time.sleep(0.6)  # noqa: ASYNC251 - the loop stands still, on purpose
        lease = await acquiring
        assert lease is not None
        releasing = asyncio.create_task(lease.release())
        await asyncio.sleep(0)
        time.sleep(0.6)  # noqa: ASYNC251 - again
        assert await releasing is True
    await nodes.wait_until_clean()


@pytest.mark.virtual
async def test_nodes_with_different_protocols_and_encodings_form_a_quorum(
    nodes: QuorumNodes,
) -> None:
    """RESP 2 and 3, str and bytes, two encodings, a URL: values are compared as the same text."""
    options: list[dict[str, Any]] = [
        {"decode_responses": True, "protocol": 3},
        {"protocol": 2, "encoding": "latin-1"},
        {"protocol": 3},
        {"decode_responses": True, "protocol": 2},
    ]
    async with AsyncExitStack() as stack:
        theirs = [
            await stack.enter_async_context(Redis.from_url(url, **each))
            for url, each in zip(nodes.urls, options, strict=False)
        ]
        locks = await stack.enter_async_context(LockClient.quorum([*theirs, nodes.urls[4]]))
        lock = locks.lock("ключ é")
        async with lock.acquire(wait_timeout=5) as lease:
            assert await lease.extend(60) > 50
            assert await lock.try_acquire() is None
            info = await lock.inspect()
            assert (info.fencing_token, info.holder) == (lease.fencing_token, lease.holder)
            assert len({vote.holder for vote in info.votes}) == 1
        await nodes.wait_until_clean()


# The end of a client, and another beginning.


@pytest.mark.virtual
async def test_close_waits_for_slow_nodes(nodes: QuorumNodes) -> None:
    """What they are to do is done when it returns: no key, task, timer or connection is left."""
    tasks, timers = leaks.count_tasks(), len(leaks.pending_timers())
    async with nodes.open_client() as locks:
        await warm_up(locks)
        for proxy in nodes.proxies[:2]:
            proxy.delay_requests(0.06, n=None)
        for _ in range(5):
            async with locks.lock("n").acquire(wait_timeout=5):
                pass
        lease = await locks.lock("n").acquire(wait_timeout=5)
        await locks.aclose()
        assert lease.state == "released"
        assert await nodes.leftovers() == {}
    assert leaks.count_tasks() - tasks == {} or not await leaks.find_leaked_tasks(tasks)
    assert len(leaks.pending_timers()) <= timers + 2 * len(nodes.proxies)
    await wait_until(lambda: not any(proxy.open_connections for proxy in nodes.proxies))


@pytest.mark.virtual
async def test_close_with_a_stopped_node_leaves_no_task(nodes: QuorumNodes) -> None:
    """It is waited for no longer than a request may take; nothing of ours runs afterwards."""
    async with nodes.open_client(nodes=nodes.urls, request_timeout=0.5) as locks:
        await warm_up(locks)
        nodes.servers[4].pause()
        for _ in range(5):
            async with locks.lock("n").acquire(wait_timeout=5):
                pass
        started_at = time.monotonic()
        await locks.aclose()
        assert time.monotonic() - started_at == approx_s(0.5)
        left = [task.get_name() for task in asyncio.all_tasks()]
        assert [name for name in left if name.startswith("aiodlock")] == []


@pytest.mark.virtual
async def test_contenders_are_freed_with_their_acquisitions(
    nodes: QuorumNodes, locks: LockClient
) -> None:
    """Whatever became of the leases: released, lost, not got, thrown away."""
    held = await locks.lock("n").acquire(wait_timeout=5)
    assert await locks.lock("n").try_acquire() is None
    with pytest.raises(LockTimeout):
        await locks.lock("n").acquire(wait_timeout=0.1)
    waiting = asyncio.create_task(locks.lock("n").acquire())
    await asyncio.sleep(0.05)
    waiting.cancel()
    await asyncio.wait({waiting})
    del waiting  # It keeps its CancelledError, which keeps all that was under way.
    await wait_until(lambda: count_contenders(locks) == 1)
    await held.release()
    lost = await locks.lock("n", ttl=0.1, auto_extend=False).acquire(wait_timeout=5)
    assert await lost.wait_lost() is LostReason.EXPIRED
    await lost.release()
    del held, lost
    await wait_until(lambda: count_contenders(locks) == 0)


@pytest.mark.virtual
async def test_retried_release_is_not_reported_as_a_lost_lease(nodes: QuorumNodes) -> None:
    """The first one did it, as the second one finds out."""
    async with nodes.open_client(request_timeout=0.3) as locks:
        await warm_up(locks)
        async with locks.lock("n").acquire(wait_timeout=5) as lease:
            lost = [proxy.drop_replies(1, script_sha("release")) for proxy in nodes.proxies]
            with pytest.raises(QuorumError):
                await lease.release()
            assert all(fault.hits for fault in lost)
            for proxy in nodes.proxies:
                proxy.heal(deliver=False)
    await nodes.wait_until_clean()


def test_closed_client_can_be_reopened(servers: list[LockServer]) -> None:
    """In the same loop and in another; and it says so where it was not."""
    quorum_servers.reset_servers(servers)
    locks = LockClient.quorum([server.url for server in servers])

    async def use() -> None:
        for _ in range(2):
            async with locks, locks.lock("n").acquire(wait_timeout=5) as lease:
                assert lease.is_held
            with pytest.raises(RuntimeError, match="closed"):
                await locks.lock("n").acquire()

    for _ in range(2):
        asyncio.run(use())
