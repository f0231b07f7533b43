"""Every statement reaches the same tables, whatever the connection's search path is."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from aiodlock._backends.postgres import set_up_sql
from aiodlock.fencing import SqlFence
from tests.backends.postgres.harness import PgBouncer, PostgresWorld
from tests.support.servers.sql import POSTGRES_KINDS

pytestmark = pytest.mark.deep

OTHER = '"Other %s {0}"'


@pytest.fixture(autouse=True)
async def other_schema(pg: PostgresWorld) -> None:
    await pg.admin.execute(f"CREATE SCHEMA {OTHER}")
    pg.push_async_callback(
        pg.admin.execute, f"ALTER ROLE postgres RESET ALL; DROP SCHEMA {OTHER} CASCADE"
    )


async def test_setup_reuses_installation_on_search_path(pg: PostgresWorld) -> None:
    async with (await pg.new()).lock("a"):
        await pg.admin.execute(f"ALTER ROLE postgres SET search_path = {OTHER}, public")
        migration = await pg.connect()
        async with migration.transaction():
            await migration.execute(set_up_sql())
            assert await migration.fetchval("SHOW search_path") == f"{OTHER}, public"
        assert await (await pg.new()).lock("a").try_acquire() is None


async def test_client_keeps_its_schema_after_reconnecting(pg: PostgresWorld) -> None:
    await pg.admin.execute(f"SET LOCAL search_path = {OTHER}; {set_up_sql()}")
    async with (await pg.new()).lock("a") as lease:
        await pg.admin.execute(f"ALTER ROLE postgres SET search_path = {OTHER}")
        await pg.cut_connections()
        await lease.extend()


async def test_settings_do_not_leak_through_pooler(pg: PostgresWorld) -> None:
    pooler = await pg.enter_async_context(PgBouncer(pg.port, "default_pool_size = 1"))
    application = await pg.connect(pooler.url)
    async with (await pg.at(pooler.url)).lock("a") as lease:
        await application.execute(f"SET search_path = {OTHER}")
        await lease.extend()
    assert await application.fetchval("SHOW search_path") == OTHER
    assert await application.fetchval("SHOW statement_timeout") == "0"


@pytest.mark.parametrize("driver", POSTGRES_KINDS)
async def test_guard_ignores_and_preserves_search_path(pg: PostgresWorld, driver: str) -> None:
    desk = await pg.enter_async_context(POSTGRES_KINDS[driver](pg.url.partition("?")[0]))
    await pg.admin.execute(f"SET LOCAL search_path = {OTHER}; {set_up_sql()}")
    lock = (await pg.at(f"{pg.url}&search_path={quote(OTHER)}")).lock("a")
    async with desk.transaction():
        await desk.rows("SET LOCAL search_path = public")
        async with lock as lease:
            await lease.guard(desk.connection)
        assert await desk.value("SHOW search_path") == "public"
        assert await lock.try_acquire() is None


async def test_fence_reuses_tables_on_search_path(pg: PostgresWorld) -> None:
    fence = SqlFence()
    async with pg.admin.transaction():
        for path, is_first in ((OTHER, True), (f"public, {OTHER}", False)):
            await pg.admin.execute(f"SET LOCAL search_path = {path}")
            await fence.create_tables(pg.admin)
            assert await fence.claim_once(pg.admin, "task") is is_first
