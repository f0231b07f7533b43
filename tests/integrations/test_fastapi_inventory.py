"""An inventory service on two Uvicorn workers, Redis and PostgreSQL never oversells."""

from __future__ import annotations

import asyncio
import itertools

import aiohttp
import pytest
from redis.asyncio import Redis

from aiodlock.testing import LockServer
from tests.support.polling import wait_until
from tests.support.processes.base import PythonProcess
from tests.support.redis.keys import leftover_keys
from tests.support.servers.sql import PostgresDatabase

pytestmark = pytest.mark.deep

STOCK, PURCHASES = 50, 200
SESSIONS = ("async", "blocking")
ORDERS = ("lock-first", "session-first")
PLACES = ("parameter", "route", "router")


async def test_concurrent_purchases_sell_exactly_the_stock(
    server: LockServer, redis: Redis, postgres: LockServer
) -> None:
    item_ids, pids = itertools.count(), set[int]()

    async def sell(route: str) -> tuple[int, int]:
        """Return how many purchases of a new item succeeded, and the stock that is left."""
        item_id = next(item_ids)
        await database.execute("INSERT INTO item VALUES ($1, $2)", item_id, STOCK)

        async def buy() -> int:
            async with http.post(f"{address}/{route}/{item_id}", raise_for_status=True) as response:
                body = await response.json()
            pids.add(body["pid"])
            return int(body["sold"])

        async def is_released() -> bool:
            return await leftover_keys(redis, ignore_tombstones=True) == []

        sold = sum(await asyncio.gather(*(buy() for _ in range(PURCHASES))))
        await wait_until(is_released)
        return sold, await database.fetchval("SELECT stock FROM item WHERE id = $1", item_id)

    async with PostgresDatabase(postgres.url).admin() as admin:
        await admin.execute("CREATE DATABASE inventory")
    url = f"{postgres.url.rpartition('/')[0]}/inventory"
    command = "uvicorn tests.integrations.inventory_worker:app --port 0 --workers 2 --no-access-log"
    env = {"LOCK_SERVER": server.url, "DATABASE_URL": url}
    connector = aiohttp.TCPConnector(limit=PURCHASES, force_close=True)
    async with (
        PostgresDatabase(url).admin() as database,
        PythonProcess("-m", *command.split(), env=env) as uvicorn,
        aiohttp.ClientSession(connector=connector) as http,
    ):
        await database.execute("CREATE TABLE item (id INT PRIMARY KEY, stock INT)")
        address = (await uvicorn.expect_line("running on")).partition("running on ")[2].split()[0]
        for _ in range(2):
            await uvicorn.expect_line("Application startup complete")
        routes = ["/".join(parts) for parts in itertools.product(SESSIONS, ORDERS, PLACES)]
        assert {route: await sell(route) for route in routes} == dict.fromkeys(routes, (STOCK, 0))
        assert len(pids) == 2
        assert (await sell("async/unlocked"))[0] > STOCK  # The negative control.
