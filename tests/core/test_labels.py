"""The `label` of a lock. The contract tests cover it on every backend."""

import asyncio
import logging

import pytest

from aiodlock import sync

KINDS = {
    "lock": lambda locks, **options: locks.lock("a", **options),
    "read_lock": lambda locks, **options: locks.read_lock("a", **options),
    "write_lock": lambda locks, **options: locks.write_lock("a", **options),
    "semaphore": lambda locks, **options: locks.semaphore("a", permits=2, **options),
    "multi_lock": lambda locks, **options: locks.multi_lock("a", "b", **options),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_label_names_the_holder_in_listings_and_logs(locks, caplog, kind):
    caplog.set_level(logging.DEBUG, "aiodlock")
    async with KINDS[kind](locks, label="deploy-7"):
        holders = [info.holder for info in (await locks.list_locks()).locks.values()]
    holders += [record.lock_holder for record in caplog.records if hasattr(record, "lock_holder")]
    assert len(holders) > 2
    assert {holder.partition(":")[0] for holder in holders} == {"deploy-7"}


@pytest.mark.parametrize("kind", KINDS)
def test_blocking_client_takes_a_label(kind):
    with sync.LockClient.from_url("memory://") as locks, KINDS[kind](locks, label="import-3"):
        assert locks.list_locks().locks["a"].holder.startswith("import-3:")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("label", ["", "a b", "a:b", "deploy-{id}", "é", "x" * 65, "a\n", 7])
async def test_label_has_the_limits_of_a_clients_label(locks, kind, label):
    with pytest.raises(ValueError if isinstance(label, str) else TypeError, match="'label' must"):
        KINDS[kind](locks, label=label)


async def test_waiter_with_another_label_is_notified(locks, make_client):
    lease = await locks.lock("a", label="first").acquire()
    waiter = asyncio.create_task(make_client().lock("a", label="second").acquire())
    await asyncio.sleep(10)
    await lease.release()
    async with asyncio.timeout(0.05), await waiter:
        pass


@pytest.mark.parametrize("kind", ["lock", "write_lock"])
async def test_label_hides_no_deadlock(locks, kind):
    async with KINDS[kind](locks, label="outer"):
        with pytest.raises(RuntimeError, match="already holds"):
            await KINDS[kind](locks, label="inner").acquire()
