"""Run each operation in a child task, and cancel it at many iterations of the event loop.

Other tests use `tests/support/cancellation.py`, which has no child task. A cancellation that is
merely postponed still passes there, but in a child task, it is lost as soon as the child ends.

Each test takes an operation from `operations.py` and a situation from `world.py`. It first counts
the operation's steps, and then repeats it once for each plan of cancellations. `run.py` carries out
a plan, and lists the faults that a run can have.
"""

import asyncio
import contextlib
import itertools
import logging
import math
from collections import defaultdict

import pytest

from tests.support import leaks
from tests.support.holders import ensure_subscribed
from tests.support.virtual.redis import VirtualServer
from tests.sweep.operations import OPERATIONS
from tests.sweep.run import Fault, Run, Source
from tests.sweep.world import NAME, SITUATIONS, WORK_S, UserError, World

pytestmark = [pytest.mark.deep, pytest.mark.virtual]

# These run in every situation. Each other operation shares most of its code with one of them.
MAIN_OPERATIONS = ("lock", "acquire", "multi_lock", "once", "job", "job_group", "client", "request")
MAIN_SITUATIONS = ("fails", "outage")
REDLOCK_OPERATIONS = ("lock", "extend", "multi_lock")

# The cancellations of one run, in the order of their arrival.
PLAIN_CANCEL = (Source.CANCEL,)
SEQUENCES = (
    PLAIN_CANCEL,
    (Source.TIMEOUT,),
    (Source.SCOPE,),
    (Source.CHILD_TIMEOUT,),
    (Source.CHILD_SCOPE,),
    (Source.TIMEOUT, Source.CANCEL),
    (Source.CHILD_TIMEOUT, Source.CANCEL),
    (Source.CHILD_SCOPE, Source.CANCEL),
    (Source.CANCEL, Source.CHILD_SCOPE),
    (Source.CHILD_SCOPE, Source.CHILD_TIMEOUT),
    (Source.CHILD_TIMEOUT, Source.SCOPE),
)
GAPS = (1, 2, 3, 5)  # The steps between two cancellations. Successive runs take turns with them.
# The runs for each sequence, which start it at evenly spaced steps. For a slow sweep of every step,
# raise both to 200.
PLAIN_CANCEL_RUNS = 48
OTHER_SEQUENCE_RUNS = 2
CLEANUP_S = 2.5  # Time for a cleanup, but not for a lease to expire.


def find_excuse(fault, operation, run):
    """Return why a known fault is tolerated, or None if it must fail the test."""
    if fault is Fault.IGNORED and set(run.sent) == {Source.CHILD_SCOPE, Source.CANCEL}:
        return (
            "In a cancelled AnyIO scope, a failed block keeps its error, and cannot tell that "
            "`Task.cancel()` was called too. A shield would make the scope wait for the server."
        )
    if fault is Fault.STRAY and run.sent == [Source.CHILD_TIMEOUT, Source.SCOPE]:
        return (
            "A cleanup raises its first cancellation, which lacks the message by which AnyIO knows "
            "its own. Copying the message would let the scope swallow a real cancellation."
        )
    if fault is Fault.STRAY and run.has_scope_hit_a_timeout:
        return (
            "If a timeout in the child fires in the same step, asyncio drops the message by which "
            "AnyIO knows its cancellation. That happens without aiodlock too."
        )
    if fault is Fault.ERROR_HIDDEN and operation in ("acquire", "try_acquire", "request"):
        return (
            "Python does not chain the user's error to a cancellation that `release()` raises "
            "after its cleanup. Unlike a block's exit, that method is not told of the error."
        )
    return None


def iter_cases():
    for operation, situation in itertools.product(OPERATIONS, SITUATIONS):
        if operation in MAIN_OPERATIONS or situation in MAIN_SITUATIONS:
            yield pytest.param(operation, situation, 1, id=f"{operation}-{situation}")
    for operation, situation in itertools.product(REDLOCK_OPERATIONS, MAIN_SITUATIONS):
        yield pytest.param(operation, situation, 3, id=f"{operation}-{situation}-redlock")


def iter_plans(step_count):
    """Yield mappings from a step to the source that cancels there, spread over all steps."""
    for index, sequence in enumerate(SEQUENCES):
        run_count = PLAIN_CANCEL_RUNS if sequence is PLAIN_CANCEL else OTHER_SEQUENCE_RUNS
        stride = math.ceil(step_count / run_count)
        first_step = 1 + index % stride  # Let the sequences cover different steps.
        steps = range(first_step, step_count + 1, stride)
        for step, gap in zip(steps, itertools.cycle(GAPS)):
            yield {step + position * gap: source for position, source in enumerate(sequence)}


def find_linked(errors):
    """Return the errors, and all others that their tracebacks would show."""
    found = set()
    pending = list(errors)
    while pending:
        error = pending.pop()
        if error is not None and error not in found:
            found.add(error)
            pending += [error.__cause__, error.__context__, *getattr(error, "exceptions", ())]
    return found


def start_virtual_thread(_executor, function, *args):
    """Replace `run_in_executor`. The function starts soon, and appears to take `WORK_S`."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def call():
        if future.cancelled():
            return
        try:
            loop.call_later(WORK_S, future.set_result, function(*args))
        except UserError as error:
            loop.call_later(WORK_S, future.set_exception, error)

    loop.call_soon(call)
    return future


async def run_once(world, operation, plan):
    """Return a finished `Run`, with what it left behind among its faults. Reset the world."""
    if operation == "cron_job":
        now = asyncio.get_running_loop().time()
        await asyncio.sleep((59.5 - now) % 60)  # Start just before a tick.
    async with contextlib.AsyncExitStack() as stack:
        if world.situation.is_busy:
            await stack.enter_async_context(world.other_locks.lock(NAME))
        if world.situation.is_down:
            world.pause_servers()
        run = Run(lambda: OPERATIONS[operation](world), plan)
        await run.execute()
        world.resume_servers()
    await asyncio.sleep(CLEANUP_S)

    logged = [record.exc_info[1] for record in world.log_records if record.exc_info]
    if not find_linked([run.raised, *logged]).issuperset(world.user_errors):
        run.faults.add(Fault.ERROR_HIDDEN)
    if await world.is_any_lock_left():
        run.faults.add(Fault.LOCK_LEFT)

    world.user_errors.clear()
    world.log_records.clear()
    world.delete_keys()
    return run


@pytest.mark.parametrize(("operation", "situation", "server_count"), list(iter_cases()))
async def test_cancellation_takes_effect_and_leaves_nothing_behind(
    operation, situation, server_count, virtual_loop, monkeypatch
):
    servers = [VirtualServer(virtual_loop) for _ in range(server_count)]
    world = World(SITUATIONS[situation], servers)
    # Formatting every traceback, as `caplog` does, would be slow.
    monkeypatch.setattr(logging.getLogger("aiodlock"), "callHandlers", world.log_records.append)
    monkeypatch.setattr(virtual_loop, "run_in_executor", start_virtual_thread)
    failed_steps = defaultdict(list)
    async with world.locks, world.other_locks, world.redis:
        if server_count == 1:
            await ensure_subscribed(world.locks)
        await run_once(world, operation, plan={})  # Connect, and load the scripts.
        undisturbed = await run_once(world, operation, plan={})
        tasks = leaks.count_tasks()
        for plan in iter_plans(undisturbed.step):
            run = await run_once(world, operation, plan)
            if leaks.count_tasks() - tasks:
                run.faults.add(Fault.TASK_LEFT)
            for fault in run.faults:
                if find_excuse(fault, operation, run) is None:
                    sources = " and ".join(run.sent)
                    failed_steps[f"After {sources}, {fault}"].append(min(plan))
    assert not failed_steps, f"The operation has {undisturbed.step} steps"
