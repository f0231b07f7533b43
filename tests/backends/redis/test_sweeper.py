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
        self._started_at = asyncio.get_running_loop().time()

    async def execute(self, call: Any) -> None:
        self.sweeps.append(
            (round(asyncio.get_running_loop().time() - self._started_at, 3), call.key)
        )
        await asyncio.sleep(0.01)
        if self.is_down:
            raise TransientError("down")


async def test_slot_is_swept_once_after_its_latest_ttl() -> None:
    server = Server()
    sweeper = Sweeper(server.execute)
    sweeper.add_lease(A, 30_000)
    sweeper.add_lease(B, 30_000)
    sweeper.add_lease(B, 1000)
    await asyncio.sleep(10)
    sweeper.add_lease(A, 30_000)
    await asyncio.sleep(100)
    assert server.sweeps == [(1.5, B.record), (40.5, A.record)]


async def test_longest_reservation_is_swept_whatever_else_happens_in_its_slot() -> None:
    server = Server()
    sweeper = Sweeper(server.execute)
    sweeper.add_lease(A, 30_000)
    sweeper.add_reservation(A, 60_000)
    sweeper.add_reservation(A, 1000)
    sweeper.add_lease(A, 1000)
    sweeper.remove_lease(A)
    await asyncio.sleep(100)
    assert server.sweeps == [(60.5, A.record)]


async def test_released_lease_and_closed_client_cause_no_request() -> None:
    server = Server()
    sweeper = Sweeper(server.execute)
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
    sweeper = Sweeper(server.execute)
    for number in range(1000):
        sweeper.add_lease(_keys.build_keys("aiodlock:", str(number)), 1000)
    await asyncio.sleep(10)
    assert len(server.sweeps) == 100
    sweeper.add_lease(A, 1000)
    await asyncio.sleep(10)
    assert server.sweeps[100:] == [(11.5, A.record)]
