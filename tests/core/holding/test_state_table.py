"""The table of states in the docstring of `LeaseController` is true."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from unittest import mock

import pytest

from aiodlock import LeaseLostError
from tests.support.internals import LeaseController, _clock, _keys, get_controller
from tests.support.polling import wait_until

KEY = _keys.build_keys("aiodlock:", "a").lock
TTL_S = 3.0
TABLE = LeaseController.__doc__.split("\n\n")[3]
CELLS = [re.split(r" {2,}", line.strip()) for line in TABLE.splitlines()[2:]]
ROWS = {situation: values for situation, *values in CELLS}
SITUATIONS = {}


def situation(name):
    """Register a generator that yields a lease while it is in the named situation."""

    def register(function):
        SITUATIONS[name] = asynccontextmanager(function)
        return function

    return register


@asynccontextmanager
async def hold(locks, **options):
    """Hold a lease in a block, and tolerate its loss."""
    with suppress(LeaseLostError):
        async with locks.lock("a", ttl=TTL_S, on_lost="raise", **options) as lease:
            yield lease


@asynccontextmanager
async def hold_while_closing(locks):
    async with hold(locks) as lease:
        closing = asyncio.create_task(locks.aclose())
        await lease.wait_lost()
        yield lease
    await closing


@situation("Granted or extended")
async def granted(locks, redis, proxy):
    async with hold(locks) as lease:
        await asyncio.sleep(TTL_S)
        yield lease


@situation("The last extension failed")
async def at_risk(locks, redis, proxy):
    async with hold(locks) as lease:
        proxy.black_hole()
        await wait_until(lambda: lease.state != "held")
        yield lease
        proxy.heal()


@situation("Extended as far as `max_hold` allows")
async def at_max_hold(locks, redis, proxy):
    async with hold(locks, max_hold=TTL_S + 0.5) as lease:
        await asyncio.sleep(TTL_S / 2)
        yield lease


@situation("Past its deadline, but not yet marked")
async def overdue(locks, redis, proxy):
    async with hold(locks) as lease:
        with mock.patch.object(_clock, "now", return_value=_clock.now() + TTL_S):
            yield lease


@situation("Marked as lost")
async def lost(locks, redis, proxy):
    async with hold(locks) as lease:
        await redis.delete(KEY)
        await lease.wait_lost()
        yield lease


@situation("Client closing, block still protected")
async def closing(locks, redis, proxy):
    async with hold_while_closing(locks) as lease:
        await asyncio.sleep(TTL_S)
        yield lease


@situation("Client closing, lease expired or gone")
async def gone_while_closing(locks, redis, proxy):
    async with hold_while_closing(locks) as lease:
        await redis.delete(KEY)
        await asyncio.sleep(TTL_S / 2)
        yield lease


@situation("Release not yet answered")
async def releasing(locks, redis, proxy):
    lease = await locks.lock("a").acquire()
    release = asyncio.create_task(lease.release())
    await asyncio.sleep(0)
    yield lease
    await release


@situation("Release confirmed")
async def released(locks, redis, proxy):
    lease = await locks.lock("a").acquire()
    await lease.release()
    yield lease


@situation("Release found no lease")
async def missing_at_release(locks, redis, proxy):
    async with hold(locks) as lease:
        await redis.delete(KEY)
    yield lease


@situation("Lost, then released")
async def released_after_loss(locks, redis, proxy):
    async with hold(locks, auto_extend=False) as lease:
        await lease.wait_lost()
    yield lease


@situation("Abandoned")
async def abandoned(locks, redis, proxy):
    async with hold(locks) as lease:
        await locks.aclose()
        yield lease


@pytest.mark.parametrize("name", ROWS | SITUATIONS)
async def test_predicates_return_what_the_table_says(make_client, redis, proxy, name):
    async with SITUATIONS[name](make_client(proxy.url), redis, proxy) as lease:
        controller = get_controller(lease)
        state = controller.state
        predicates = (
            controller.is_active,
            controller.is_held,
            controller.is_needed,
            controller.should_keep_extending(),
            controller.is_finished,
        )
    assert [state, *("yes" if value else "no" for value in predicates)] == ROWS[name]
