"""On PostgreSQL, an idle `every` job reads its cooldown instead of polling, which would write."""

import asyncio

from aiodlock._recipes.jobs import cooldown_watcher
from tests.support.polling import wait_until

# A row gets a new `xmin` when it is updated, and a new `xmax` when it is locked.
ROW_VERSIONS = """
SELECT xmin::text, xmax::text FROM aiodlock_lease
UNION ALL SELECT xmin::text, xmax::text FROM aiodlock_waiter ORDER BY 1, 2"""
LIVE_WAITERS = "SELECT count(*) FROM aiodlock_waiter WHERE expires_at > clock_timestamp()"


async def test_idle_job_writes_nothing_until_a_break_starts_a_run(pg, monkeypatch):
    monkeypatch.setattr(cooldown_watcher, "_MAX_CHECK_INTERVAL_S", 0.2)
    # A slow response must not look like a drifting clock.
    monkeypatch.setattr(cooldown_watcher, "COOLDOWN_TOLERANCE_S", 30)
    locks = await pg.new_client()
    runs = []

    async def work():
        runs.append(1)

    async def is_resting():
        has_polled = await pg.admin.fetchval("SELECT count(*) FROM aiodlock_waiter")
        return has_polled and not await pg.admin.fetchval(LIVE_WAITERS)

    async with locks.job_group() as jobs:
        await jobs.start("n", work, every=3600)
        await wait_until(is_resting)
        await asyncio.sleep(0.5)
        before = await pg.admin.fetch(ROW_VERSIONS)
        await asyncio.sleep(2)
        assert await pg.admin.fetch(ROW_VERSIONS) == before
        assert runs == [1]
        assert await locks.lock("n").break_lock()
        await wait_until(lambda: len(runs) == 2)
