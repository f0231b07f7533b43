"""Whole clients on a virtual clock: no seed breaks a rule, and each rule put out is noticed."""

from __future__ import annotations

import asyncio
import multiprocessing.pool
import random
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import pytest

from aiodlock import QuorumError
from tests.simulation import runner as many
from tests.simulation.config import Setting
from tests.simulation.faults import FAULTS
from tests.simulation.mutants import MUTANTS
from tests.simulation.one import Verdict, simulate
from tests.simulation.quorum_chaos import QUORUM_FAULTS
from tests.simulation.quorum_course import QuorumSimulation
from tests.simulation.runner import Caught
from tests.simulation.shared_locks import SHARED_FAULTS
from tests.simulation.users import client_of, redis_of
from tests.simulation.virtual import under_seed
from tests.support.processes.base import run_python

pytestmark = pytest.mark.deep


class World(NamedTuple):
    """So many seeds, in which each fault hits somebody, and all this happens so often at least."""

    seeds: int
    simulates: Callable[[int], Verdict]
    faults: Collection[str]
    ways: dict[str, int]


_COMMON: Final = dict.fromkeys(("got", "release", "cut off", "close", "act", "overlap"), 1)
WORLDS: Final = {
    "one": World(150, simulate, FAULTS, {**_COMMON, "grant": 1, "publish": 1}),
    "quorum": World(
        60,
        partial(simulate, is_quorum=True),
        QUORUM_FAULTS,
        {**_COMMON, "confirm": 1, "newcomer": 60},
    ),
    "shared": World(
        *(120, partial(simulate, is_shared=True), SHARED_FAULTS),
        {
            **{f"outcome {way}": 10 for way in ("got", "LockTimeout", "LeaseLostError")},
            **dict.fromkeys(("outcome cancelled", "downgraded"), 10),
            "4 inside": 1,
        },
    ),
}


@pytest.fixture(scope="module")
def pool() -> Iterator[multiprocessing.pool.Pool]:
    """Processes that simulate."""
    with many.workers(2) as processes:
        yield processes


@pytest.mark.parametrize("world", WORLDS)
def test_clients_under_chaos_keep_every_rule(world: str, pool: multiprocessing.pool.Pool) -> None:
    """A seed that fails comes with the command that replays it; what never happens is not tested.

    The same seeds in each run: a test that fails by chance helps nobody.
    """
    seeds, simulates, faults, ways = WORLDS[world]
    tally = many.run_many(0, seeds, pool, simulates)
    assert not tally.failed, f"\n{tally}"
    assert [fault for fault in faults if not tally.hits[fault]] == []
    assert [way for way, least in ways.items() if tally.counts[way] < least] == []


@pytest.fixture(scope="module")
def caught(pool: multiprocessing.pool.Pool) -> dict[str, Caught]:
    """Who noticed which mutant."""
    return {one.mutant: one for one in pool.imap_unordered(many.hunt, range(len(MUTANTS)))}


@pytest.mark.parametrize("mutant", [mutant.name for mutant in MUTANTS])
def test_referee_with_one_rule_put_out_notices(mutant: str, caught: dict[str, Caught]) -> None:
    """Each rule is there because something breaks without it."""
    assert caught[mutant].rule is not None, f"not within {caught[mutant].seeds} seeds"


def test_lease_whose_nodes_differ_lasts_as_long_as_the_shortest() -> None:
    """Chance seldom leads there: an extension that failed made one node's life longer.

    Three nodes: the first extended to 10 s, the second to 3 s, the third is down.
    """
    with under_seed(0):
        setting = Setting.of_quorum(random.Random(0), rate_share=0.0, faults=[])
        users = replace(setting.options, nodes=("s0", "s1", "s2"), request_timeout_s=0.2)
        setting = replace(setting, hosts=0, tasks=(), options=users)
        simulation = QuorumSimulation(0, setting, random.Random(0))
        host = simulation.add_host("h0", random.Random(0))
        _, second, third = (site.server for site in simulation.sites.values())

        async def hold() -> float:
            servers = [redis_of(node, users) for node in users.nodes]
            async with client_of(servers, users, label="h0") as client:
                lease = await client.lock("a", ttl=3.0, auto_extend=False).acquire()
                third.crash(tells=True)
                second.refusal = "BUSY Redis is busy running a script."
                with pytest.raises(QuorumError):
                    await lease.extend(10.0)
                second.refusal = None
                await asyncio.sleep(0.5)
                return await lease.extend(3.0)

        task = host.loop.create_task(hold())
        assert simulation.world.run(until=10.0, is_over=task.done)
        simulation.leave()
        assert 2.5 < task.result() < 3.0


@pytest.mark.parametrize("world", [(), ("--quorum",)], ids=["one", "quorum"])
def test_seed_in_another_process_has_the_same_history(world: tuple[str, ...]) -> None:
    """A replay shows what happened, whatever the process hashes by; and no other seed does."""

    def history(seed: int, hash_seed: str) -> str:
        arguments = ("-m", "tests.simulation", *world, "--seed", str(seed))
        code, stdout, stderr = run_python(*arguments, PYTHONHASHSEED=hash_seed)
        assert code == 0, stderr
        assert "breaches: []" in stdout
        return stdout.partition("history ")[2]

    assert history(3, "0") == history(3, "4711") != history(4, "0")
