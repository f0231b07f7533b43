"""Follow the advice on testing a fence with `paused()`, for code that has an inner lock."""

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from aiodlock import LeaseLostError, StaleFenceError
from aiodlock.fencing import SqlFence
from aiodlock.testing import memory_client, paused

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize(
    ("pause_at", "has_check", "expected"),
    [
        # A test that accepts any `LockError` cannot tell the first two cases apart.
        ("inside", True, LeaseLostError),
        ("inside", False, LeaseLostError),
        ("after", True, StaleFenceError),
        ("after", False, LeaseLostError),
    ],
)
async def test_only_the_fence_raises_the_advised_error(tmp_path, pause_at, has_check, expected):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'bank.db'}")
    fence = SqlFence()

    async def claim(lease):
        async with engine.begin() as db:
            await fence.claim(db, lease)

    async def deposit(locks):
        async def reach(point):
            if point == pause_at:
                async with paused(locks, cancel_after=60) as other, other.lock("account") as newer:
                    await claim(newer)

        async with locks.lock("account") as lease:
            await claim(lease)
            async with locks.lock("bank"):
                await reach("inside")
            await reach("after")
            async with engine.begin() as db:
                if has_check:
                    await fence.check(db, lease)

    try:
        async with engine.begin() as db:
            await fence.create_tables(db)
        async with memory_client() as locks:
            with pytest.raises(expected):
                await deposit(locks)
    finally:
        await engine.dispose()
