"""A task is cancelled while a failed block exits."""

import asyncio
import contextlib

import pytest

from aiodlock import LeaseLostError
from tests.support.polling import wait_for_cancellation

BLOCKS = {
    "lock": lambda locks: locks.lock("a"),
    "acquire": lambda locks: locks.lock("a").acquire(),
    "reentrant": lambda locks: locks.lock("a", reentrant=True),
    "multi_lock": lambda locks: locks.multi_lock("a", "b"),
    "read_lock": lambda locks: locks.read_lock("a"),
    "write_lock": lambda locks: locks.write_lock("a"),
    "semaphore": lambda locks: locks.semaphore("a", permits=1),
    "election": lambda locks: locks.election("a"),
    "partitioner": lambda locks: locks.partitioner("a", ["item"], serve),
}
DECORATORS = {
    "locked": lambda locks: locks.locked("a"),
    "once": lambda locks: locks.once("a", result_ttl=60),
}
CALLERS = {
    "same task": lambda coroutine: coroutine,
    "child task": asyncio.create_task,
    "gather": asyncio.gather,
}


async def serve(_item):
    await wait_for_cancellation()


async def hold(locks, kind, work):
    if kind in DECORATORS:
        decorate = DECORATORS[kind](locks)
        await decorate(work)()
        return
    async with BLOCKS[kind](locks):
        await work()


def cancel_during_exit(task):
    """Cancel `task` at the next suspension. Call this just before the block ends."""
    asyncio.get_running_loop().call_soon(task.cancel)


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("kind", [*BLOCKS, *DECORATORS])
async def test_cancellation_replaces_the_error_which_is_logged(locks, caplog, kind, caller):
    error = ValueError("invalid order")

    async def fail():
        cancel_during_exit(worker)
        raise error

    async def work():
        with contextlib.suppress(ValueError):
            await CALLERS[caller](hold(locks, kind, fail))

    worker = asyncio.create_task(work())
    with pytest.raises(asyncio.CancelledError) as raised:
        await worker
    assert raised.value.__context__ is error
    (record,) = caplog.records
    assert record.exc_info[1] is error
    assert record.lock_name == "a"
    assert (await locks.list_locks()).locks == {}


async def test_warning_has_the_fields_of_the_lease(locks, caplog):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout, locks.lock("a") as lease:
            timeout.reschedule(0)
            raise ValueError
    (record,) = caplog.records
    assert record.getMessage().endswith("raises CancelledError in place of ValueError")
    assert record.lock_holder == lease.holder
    assert record.lock_fencing_token == lease.fencing_token


async def test_batch_stops_if_it_loses_its_lock_while_an_item_is_released(locks, server):
    started = []

    async def process(item):
        async with locks.lock(f"item:{item}"):
            started.append(item)
            server.pause()
            asyncio.get_running_loop().call_later(0.6, server.resume)
            raise ValueError

    with pytest.raises(LeaseLostError):
        async with locks.lock("batch", max_hold=0.5):
            for item in range(3):
                with contextlib.suppress(ValueError):
                    await asyncio.create_task(process(item))
    assert started == [0]


@pytest.mark.parametrize("kind", BLOCKS)
@pytest.mark.parametrize("exit_type", [SystemExit, KeyboardInterrupt])
async def test_cancellation_does_not_replace_an_exit(locks, caplog, kind, exit_type):
    async def work():
        with pytest.raises(exit_type):
            async with BLOCKS[kind](locks):
                cancel_during_exit(worker)
                raise exit_type

    worker = asyncio.create_task(work())
    await worker
    assert caplog.records == []


async def test_cancellation_while_a_generator_closes_is_raised_without_a_warning(locks, caplog):
    async def produce():
        async with locks.lock("a"):
            yield

    async def consume():
        async with contextlib.aclosing(produce()) as items:
            await anext(items)
            cancel_during_exit(consumer)

    consumer = asyncio.create_task(consume())
    await asyncio.wait([consumer])
    assert consumer.cancelled()
    assert caplog.records == []
    assert not (await locks.lock("a").inspect()).held
