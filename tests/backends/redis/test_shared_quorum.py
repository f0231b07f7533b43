"""Readers and a writer on independent servers: what a majority of them knows of each."""

from __future__ import annotations

import functools
import itertools
from collections.abc import AsyncIterator

import pytest

from aiodlock import LockClient, QuorumError
from tests.backends.redis.test_quorum import MAJORITIES, drift, is_absent
from tests.support.internals import Access, Holding, NoAnswer, Standing, agreed
from tests.support.polling import until
from tests.support.redis.script_driver import ONE, OTHER, THIRD
from tests.support.servers.quorum import KEY, Nodes, store_of

pytestmark = pytest.mark.deep

ALL = range(5)
GRANTS = f"{KEY}:grants"


@pytest.fixture
async def locks(nodes: Nodes) -> AsyncIterator[LockClient]:
    """A client on all five, through the proxies, connected to all."""
    async with nodes.open() as client:
        async with client.writer("warm").acquire(wait_timeout=10) as lease:
            await lease.extend()
        await until(lambda: all(not node._asked for node in store_of(client)._nodes))
        yield client


async def stands(nodes: Nodes, *, reads: bool) -> bool:
    """Whether every node has the one writer, and knows whether it only reads."""
    marks = [True, False] if reads else [False]
    found = [await admin.zrange(GRANTS, 0, -1) for admin in nodes.admins]
    return [[str(m).startswith("+") for m in members] for members in found] == [marks] * 5


async def write_on(nodes: Nodes, locks: LockClient, majority: tuple[int, ...]) -> int:
    """The fencing token of a writer whom only *majority* could let in."""
    others = [node for node in ALL if node not in majority]
    await nodes.put(KEY, "another", *others)
    async with locks.writer("n").acquire(wait_timeout=10) as lease:
        token = lease.fencing_token
    await until(functools.partial(is_absent, nodes, *majority))
    await nodes.delete(KEY, *others)
    return token


async def test_writers_numbers_grow_over_grants_of_every_two_majorities(
    nodes: Nodes, locks: LockClient
) -> None:
    """From each majority of five to each other one, with counters that are years apart."""
    for first, second in itertools.permutations(MAJORITIES, 2):
        await nodes.delete_fences()
        await drift(nodes)
        earlier = await write_on(nodes, locks, first)
        assert earlier < await write_on(nodes, locks, second), (first, second)


async def test_writers_number_stands_on_every_node_a_moment_later(
    nodes: Nodes, locks: LockClient
) -> None:
    """That of the quorum, not the node's own: whoever looks at any node sees the same."""
    await drift(nodes)
    async with locks.writer("n").acquire(wait_timeout=5) as lease:

        async def have_it() -> bool:
            found = [await admin.zscore(GRANTS, lease.owner_token) for admin in nodes.admins]
            return found == [lease.fencing_token] * 5

        await until(have_it)
        assert await lease.extend() > 20
    await nodes.free()


async def test_writer_that_reads_is_healed_as_a_reader(nodes: Nodes, locks: LockClient) -> None:
    """Two nodes lost it and have it again: then a majority with both of them lets a reader in."""
    async with locks.writer("n").acquire(wait_timeout=5) as lease:
        await until(lambda: stands(nodes, reads=False))
        await lease.downgrade()
        await until(lambda: stands(nodes, reads=True))
        for node in (0, 1):
            await nodes.admins[node].flushall()

        async def is_healed() -> bool:
            await lease.extend()
            return await stands(nodes, reads=True)

        await until(is_healed)
        for node in (3, 4):
            await nodes.admins[node].delete(KEY)
            await nodes.put(KEY, "another", node)
        async with locks.reader("n").acquire(wait_timeout=5) as reader:
            assert reader.fencing_token > lease.fencing_token
            assert await lease.extend() > 20
        await nodes.delete(KEY, 3, 4)
    await until(functools.partial(is_absent, nodes, *ALL))


@pytest.mark.virtual
async def test_downgrade_without_a_majority_raises_and_can_be_repeated(
    nodes: Nodes, locks: LockClient
) -> None:
    """Until it is done, no reader is in; the lease goes on."""
    async with (
        nodes.open(nodes=nodes.urls, request_timeout=1.0) as others,
        locks.writer("n").acquire(wait_timeout=5) as lease,
    ):
        await until(lambda: stands(nodes, reads=False))
        for proxy in nodes.proxies[:3]:
            proxy.black_hole()
        with pytest.raises(QuorumError, match="downgrade"):
            await lease.downgrade()
        assert lease.is_held
        assert await others.reader("n").try_acquire() is None
        for proxy in nodes.proxies[:3]:
            proxy.heal()
        await lease.extend()
        await lease.downgrade()
        async with others.reader("n").acquire(wait_timeout=5):
            assert lease.is_held
    await nodes.free()


# Who is shown as a holder.

R, W, S = f"{ONE}:1r", f"{OTHER}:1w", f"{THIRD}:1r"


def holding(
    token: str, left: float, fencing_token: int, access: Access | None = "reading"
) -> Holding:
    """What one node says of one holder."""
    return Holding(f"{token}/{fencing_token}", left, fencing_token, access)


def votes(*parts: list[Holding] | None, fencing: bool = True) -> Standing:
    """What a majority has of nodes with these holders; None: one that does not answer."""
    told = {
        str(node): NoAnswer("silent") if part is None else Standing(tuple(part), len(part))
        for node, part in enumerate(parts)
    }
    return agreed(told, fencing=fencing)


def shown(*parts: list[Holding], fencing: bool = True) -> list[Holding]:
    """Who holds on a majority of these."""
    return list(votes(*parts, fencing=fencing).holders)


def test_holder_on_a_minority_is_not_shown() -> None:
    """It was let in by one node, and will be told that it is not."""
    assert shown([holding(R, 9, 1), holding(S, 5, 2)], [holding(R, 9, 1)], []) == [holding(R, 9, 1)]
    assert shown([holding(R, 9, 1)], [holding(S, 9, 1)], []) == []


def test_holder_is_shown_with_the_time_after_which_no_majority_has_it() -> None:
    """Of three nodes the second to end; the first to end of all holders comes first."""
    nodes = ([holding(R, left, 1), holding(S, 8, 2)] for left in (9, 3, 7))
    assert shown(*nodes) == [holding(R, 7, 1), holding(S, 8, 2)]


def test_holder_is_shown_with_the_number_that_a_majority_gave_it() -> None:
    """A node that was healed may have one of its own still; without fencing all have."""
    nodes = [[holding(R, 9, 8)], [holding(R, 9, 7)], [holding(R, 9, 7)]]
    assert shown(*nodes) == [holding(R, 9, 7)]
    assert [holder.fencing_token for holder in shown(*nodes, fencing=False)] == [None]
    assert [holder.fencing_token for holder in shown(*nodes[:2], [])] == [None]


def test_writer_is_shown_as_reading_where_one_node_knows_of_it() -> None:
    """It has said so, and goes on telling the others."""
    writing = [holding(W, 9, 5, "writing")]
    assert [holder.access for holder in shown([holding(W, 9, 5)], writing, [])] == ["reading"]
    assert [holder.access for holder in shown(writing, writing, [])] == ["writing"]


def test_silent_node_that_could_make_a_majority_leaves_it_undecided() -> None:
    """It could have what one of the others has."""
    held = [holding(f"{ONE}:1", 9, 7, None)]
    assert votes(held, [], None).undecided
    assert not votes([], [], None).undecided
    assert not votes(held, held, None).undecided
    assert not votes(held, [holding(f"{OTHER}:1", 9, 7, None)], []).undecided


def test_key_that_is_no_lock_counts_on_a_majority_of_nodes_only() -> None:
    """One node's foreign key is no reason to stop."""
    other, nothing = Standing(not_a_lock="hash"), Standing()
    assert agreed({"a": other, "b": nothing, "c": nothing}, fencing=True).not_a_lock is None
    assert agreed({"a": other, "b": other, "c": nothing}, fencing=True).not_a_lock == "hash"
