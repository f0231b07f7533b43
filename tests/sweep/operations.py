"""The operations that the sweep cancels. Each uses one feature as an application would."""

import asyncio
from typing import Annotated

import anyio
from fastapi import FastAPI

from aiodlock import Lease, run_in_thread
from aiodlock.fastapi import Locked, install
from aiodlock.fencing import RedisFence
from tests.support.polling import wait_for_cancellation
from tests.sweep.world import NAME, OTHER_NAME, TTL_S, WAIT_S, WORK_S

OPERATIONS = {}


def operation(function):
    OPERATIONS[function.__name__] = function
    return function


async def work_in(world, block):
    async with block:
        await world.work()


async def call_in(world, block, call):
    """Like `work_in`, but the work is `call(lease)`."""
    async with block as lease:
        world.disturb()
        await call(lease)
        world.finish()


async def work_and_release(world, lease):
    try:
        await world.work()
    finally:
        await lease.release()


@operation
async def plain_asyncio(world):
    """The control, without aiodlock: a cleanup that is shielded from AnyIO."""
    try:
        await world.work()
    finally:
        with anyio.CancelScope(shield=True):
            await asyncio.sleep(WORK_S)


# Kinds of lock.


@operation
async def lock(world):
    await work_in(world, world.locks.lock(NAME))


@operation
async def acquire(world):
    lease = await world.locks.lock(NAME).acquire()
    await work_and_release(world, lease)


@operation
async def try_acquire(world):
    if lease := await world.locks.lock(NAME).try_acquire(wait_timeout=WAIT_S):
        await work_and_release(world, lease)


@operation
async def acquire_block(world):
    await work_in(world, world.locks.lock(NAME).acquire())


@operation
async def on_lost_raise(world):
    await work_in(world, world.locks.lock(NAME, on_lost="raise"))


@operation
async def min_hold(world):
    await work_in(world, world.locks.lock(NAME, min_hold=1))


@operation
async def reentrant(world):
    reentrant_lock = world.locks.lock(NAME, reentrant=True)
    await call_in(world, reentrant_lock, lambda _: work_in(world, reentrant_lock))


@operation
async def nested(world):
    await call_in(world, world.locks.lock(OTHER_NAME), lambda _: lock(world))


@operation
async def read_lock(world):
    await work_in(world, world.locks.read_lock(NAME))


@operation
async def semaphore(world):
    await work_in(world, world.locks.semaphore(NAME, permits=1))


@operation
async def election(world):
    await work_in(world, world.locks.election(NAME))


@operation
async def multi_lock(world):
    await work_in(world, world.locks.multi_lock(NAME, OTHER_NAME))


# Calls inside a block.


@operation
async def release(world):
    await call_in(world, world.locks.lock(NAME), lambda lease: lease.release())


@operation
async def extend(world):
    await call_in(world, world.locks.lock(NAME), lambda lease: lease.extend())


@operation
async def downgrade(world):
    await call_in(world, world.locks.write_lock(NAME), lambda lease: lease.downgrade())


@operation
async def wait_lost(world):
    await call_in(world, world.locks.lock(NAME, on_lost="raise"), lambda lease: lease.wait_lost())


@operation
async def multi_extend(world):
    await call_in(world, world.locks.multi_lock(NAME, OTHER_NAME), lambda both: both.extend())


@operation
async def multi_wait_lost(world):
    await call_in(world, world.locks.multi_lock(NAME, OTHER_NAME), lambda both: both.wait_lost())


@operation
async def cooldown_on_error(world):
    async with world.locks.lock(NAME) as lease:
        with lease.cooldown_on_error(1):
            await world.work()


@operation
async def hand_over(world):
    async def pass_on(lease):
        ticket = await lease.hand_over(within=1)
        await work_in(world, world.other_locks.adopt(ticket))

    await call_in(world, world.locks.lock(NAME), pass_on)


@operation
async def thread(world):
    await call_in(world, world.locks.lock(NAME), lambda _: run_in_thread(world.finish))


@operation
async def fence(world):
    async def write(lease):
        redis_fence = RedisFence(world.redis)
        await redis_fence.claim(lease)
        await redis_fence.write(lease, ("INCR", "count"))
        await redis_fence.claim_once(NAME)

    await call_in(world, world.locks.lock(NAME), write)


# Administration.


@operation
async def break_lock(world):
    await call_in(world, world.locks.lock(NAME), lambda _: world.locks.lock(NAME).break_lock())


@operation
async def list_locks(world):
    await call_in(world, world.locks.lock(NAME), lambda _: world.locks.list_locks())


@operation
async def inspect(world):
    world.disturb()
    await world.locks.lock(NAME).inspect()
    await world.locks.election(NAME).leader()
    await world.locks.partitioner(NAME).owner("item")


# Decorators and background work.


@operation
async def locked(world):
    function = world.locks.locked(NAME)(world.work)
    await function()


@operation
async def once(world):
    function = world.locks.once(NAME, result_ttl=60)(world.work)
    await function()


@operation
async def job(world):
    await world.locks.run_job(NAME, world.work, ttl=TTL_S)


@operation
async def interval_job(world):
    await world.locks.run_job(NAME, world.work, every=60, ttl=TTL_S)


@operation
async def cron_job(world):
    await world.locks.run_job(NAME, world.work, cron="* * * * *", ttl=TTL_S)


@operation
async def job_group(world):
    async with world.locks.job_group() as jobs:
        await jobs.start(NAME, world.serve)
        await world.work()


@operation
async def interval_job_group(world):
    async with world.locks.job_group() as jobs:
        await jobs.start(NAME, world.work, every=60)
        await world.work()


@operation
async def partitioner(world):
    await work_in(world, world.locks.partitioner(NAME, ["item"], world.serve, ttl=TTL_S))


# A client's own block.


@operation
async def client(world):
    async with world.create_client() as locks:
        await work_in(world, locks.lock(NAME))


@operation
async def client_with_lease(world):
    async with world.create_client() as locks:
        world.kept_lease = await locks.lock(NAME).acquire()  # The client's exit releases it.
        await world.work()


# FastAPI.


@operation
async def request(world):
    if world.app is None:
        world.app = _create_app(world)
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    await world.app(scope, receive=wait_for_cancellation, send=lambda _: asyncio.sleep(0))


def _create_app(world):
    app = FastAPI(openapi_url=None)
    install(app, world.locks)

    @app.get("/")
    async def handle(lease: Annotated[Lease, Locked(NAME, wait_timeout=WAIT_S)]):
        await world.work()

    return app
