"""On PostgreSQL, an idle `every` job reads its cooldown instead of polling, which would write."""

from aiodlock._recipes.jobs import cooldown_watcher
from aiodlock._recipes.jobs.cooldown_watcher import CooldownWatcher
from tests.support.polling import wait_until

# A row gets a new `xmin` when it is updated, and a new `xmax` when it is locked.
ROW_VERSIONS = """
SELECT xmin::text, xmax::text FROM aiodlock_lease
UNION ALL SELECT xmin::text, xmax::text FROM aiodlock_waiter ORDER BY 1, 2"""


async def test_idle_job_writes_nothing_until_a_break_starts_a_run(pg, monkeypatch):
    monkeypatch.setattr(cooldown_watcher, "_MAX_CHECK_INTERVAL_S", 0.2)
    # A slow response must not look like a drifting clock.
    monkeypatch.setattr(cooldown_watcher, "COOLDOWN_TOLERANCE_S", 30)
    locks = await pg.new_client()
    runs = []
    checks = []
    check_cooldown = CooldownWatcher._check_cooldown

    async def count_check(watcher):
        checks.append(1)
        return await check_cooldown(watcher)

    async def work():
        runs.append(1)

    async def waits_for_second_run():
        return runs and await pg.admin.fetchval("SELECT count(*) FROM aiodlock_waiter")

    async def writes_nothing_in_ten_checks():
        """They take about 2 s or more, and a standby that polls writes every second."""
        before = await pg.admin.fetch(ROW_VERSIONS)
        checks.clear()
        await wait_until(lambda: len(checks) >= 10)
        return await pg.admin.fetch(ROW_VERSIONS) == before

    monkeypatch.setattr(CooldownWatcher, "_check_cooldown", count_check)
    async with locks.job_group() as jobs:
        await jobs.start("n", work, every=3600)
        await wait_until(waits_for_second_run)
        await wait_until(writes_nothing_in_ten_checks)  # The last poll may come late.
        assert runs == [1]
        assert await locks.lock("n").break_lock()
        await wait_until(lambda: len(runs) == 2)
