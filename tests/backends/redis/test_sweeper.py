"""When a client removes expired leases from the record of leases."""

from __future__ import annotations

import asyncio
from typing import Any

from tests.support.internals import Sweeper, TransientError, _keys

A, B = (_keys.build_keys("aiodlock:", name) for name in "ab")


class Server:
    is_down = False

    def __init__(self) -> None:
        self.sweeps: list[tuple[float, str]] = []
        self.expired_slots: set[int] = set()
        self._started_at = asyncio.get_running_loop().time()

    def make_sweeper(self, nodes: int = 1) -> Sweeper:
        return Sweeper(self.execute, lambda key: str(_keys.compute_slot(key) % nodes))

    def submit(self, call: Any, deadline: float) -> asyncio.Future[list[int]]:
        return asyncio.ensure_future(self.execute(call))

    async def execute(self, call: Any) -> list[int]:
        self.sweeps.append(
            (round(asyncio.get_running_loop().time() - self._started_at, 3), call.key)
        )
        await asyncio.sleep(0.01)
        if self.is_down:
            raise TransientError("down")
        slot = _keys.compute_slot(call.key)
        had_expired_leases = slot in self.expired_slots
        self.expired_slots.discard(slot)
        return [int(had_expired_leases)]


async def test_slot_is_swept_once_after_its_latest_ttl() -> None:
    server = Server()
    sweeper = server.make_sweeper()
    sweeper.add_lease(A, 30_000)
    sweeper.add_lease(B, 30_000)
    sweeper.add_lease(B, 1000)
    await asyncio.sleep(10)
    sweeper.add_lease(A, 30_000)
    await asyncio.sleep(100)
    assert server.sweeps == [(1.5, B.record), (40.5, A.record)]


async def test_longest_reservation_is_swept_whatever_else_happens_in_its_slot() -> None:
    server = Server()
    sweeper = server.make_sweeper()
    sweeper.add_lease(A, 30_000)
    sweeper.add_reservation(A, 60_000)
    sweeper.add_reservation(A, 1000)
    sweeper.add_lease(A, 1000)
    sweeper.remove_lease(A)
    await asyncio.sleep(100)
    assert server.sweeps == [(60.5, A.record)]


async def test_released_lease_and_closed_client_cause_no_request() -> None:
    server = Server()
    sweeper = server.make_sweeper()
    sweeper.add_lease(A, 1000)
    sweeper.remove_lease(A)
    await asyncio.sleep(10)
    sweeper.add_lease(A, 1000)
    await sweeper.aclose()
    sweeper.add_lease(B, 10)
    await asyncio.sleep(10)
    assert server.sweeps == []


async def test_outage_ends_a_sweep_but_not_the_later_ones() -> None:
    server = Server()
    server.is_down = True
    sweeper = server.make_sweeper()
    for number in range(1000):
        sweeper.add_lease(_keys.build_keys("aiodlock:", str(number)), 1000)
    await asyncio.sleep(10)
    assert len(server.sweeps) == 100
    sweeper.add_lease(A, 1000)
    await asyncio.sleep(10)
    assert server.sweeps[100:] == [(11.5, A.record)]


async def release_every_second(sweeper: Sweeper, server: Any, seconds: int) -> None:
    for _ in range(seconds):
        sweeper.sample(A, server, deadline=0)
        await asyncio.sleep(1.001)


async def test_clean_server_gets_one_sample_every_five_seconds_and_no_patrol() -> None:
    server = Server()
    sweeper = server.make_sweeper()
    await asyncio.sleep(100)
    await release_every_second(sweeper, server, 16)
    await asyncio.sleep(100)
    assert [round(at) for at, _ in server.sweeps] == [105, 110, 115]
    assert len({key for _, key in server.sweeps}) == 3


async def test_sample_that_finds_expired_leases_starts_a_patrol_of_its_own_node() -> None:
    server = Server()
    server.expired_slots = set(range(16384))
    await release_every_second(server.make_sweeper(nodes=4), server, 10)
    own_node = _keys.compute_slot(A.lock) % 4
    assert server.expired_slots == {slot for slot in range(16384) if slot % 4 != own_node}
    assert len(server.sweeps) == 1 + 4096


async def test_server_that_is_full_of_other_data_gets_a_short_patrol_every_five_seconds() -> None:
    server = Server()
    sweeper = server.make_sweeper()
    for _ in range(8):
        results = await asyncio.gather(*(sweeper.free_memory(A, 1) for _ in range(10)))
        assert results == [False] * 10
        await asyncio.sleep(1)
    assert [round(at) for at, _ in server.sweeps] == [0] * 16 + [5] * 16


async def test_closing_ends_a_patrol_and_starts_none() -> None:
    server = Server()
    server.expired_slots = set(range(16384))
    sweeper = server.make_sweeper()
    assert await sweeper.free_memory(A, 0.005)
    await sweeper.aclose()
    await asyncio.sleep(10)
    assert not await sweeper.free_memory(A, 1)
    assert len(server.sweeps) == 16
