"""The tool that cancels at every step: it counts right, and it sees what it must see."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import pytest
from redis.asyncio import Redis

from aiodlock.testing import LockServer
from tests import steps
from tests.keys import is_clean
from tests.steps import Mode, Steps, cancel_at_every_step

pytestmark = pytest.mark.realtime  # UNCONVERTED

KEY = "aiodlock:{x}"


@pytest.fixture(autouse=True)
def _no_report() -> Iterator[None]:
    """What is cancelled here says nothing about the library."""
    before = len(steps.told)
    yield
    del steps.told[before:]


async def nothing() -> None:
    """A check that always passes."""


class Work:
    """Takes a key, works, and gives it back; whatever happens, if it is careful."""

    def __init__(self, redis: Redis) -> None:
        self.redis = redis

    async def before(self) -> None:
        await self.redis.ping()  # reconnects, so that this is no step
        await self.redis.delete(KEY)

    async def careful(self) -> None:
        try:
            await self.redis.set(KEY, 1)
            await asyncio.sleep(0)
        finally:
            deleting = asyncio.ensure_future(self.redis.delete(KEY))
            cancelled = None
            while not deleting.done():
                try:
                    await asyncio.wait({deleting})
                except asyncio.CancelledError as error:
                    cancelled = error
            if cancelled:
                raise cancelled

    async def careless(self) -> None:
        await self.redis.set(KEY, 1)
        await asyncio.sleep(0)
        await self.redis.delete(KEY)

    async def after(self) -> None:
        assert await is_clean(self.redis)


@pytest.fixture
async def work(server: LockServer) -> AsyncIterator[Work]:
    """On a client without a timeout.

    With one, redis-py sends inside ``asyncio.wait_for``, which on Python 3.11 swallows a cancel
    that meets the result; the tool sees that at once.
    """
    async with Redis.from_url(server.url, decode_responses=True, socket_timeout=None) as client:
        yield Work(client)


async def test_careful_scenario_passes_in_every_mode(
    work: Work, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each step is cancelled once per mode, and the count is printed."""
    done = await cancel_at_every_step(work.careful, work.after, before=work.before, label="steps")
    assert done.steps >= 3
    assert done.runs >= done.steps * len(Mode)
    expected = f"cancel-steps steps: {done.steps} steps x {len(Mode)} ways, {done.runs} runs"
    assert expected in capsys.readouterr().out


@pytest.mark.parametrize("mode", Mode)
async def test_careless_scenario_fails_in_every_mode(work: Work, mode: Mode) -> None:
    with pytest.raises(AssertionError) as failure:
        await cancel_at_every_step(work.careless, work.after, before=work.before, modes=(mode,))
    assert f"{mode} cancel at step" in failure.value.__notes__[0]
    await work.redis.delete(KEY)


async def swallows() -> None:
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


async def masks() -> None:
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        raise KeyError("masked") from None


async def leaves_a_task() -> None:
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        asyncio.create_task(asyncio.sleep(60), name="left")  # noqa: RUF006 - that is the point
        raise


async def leaves_an_error() -> None:
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        asyncio.get_running_loop().call_soon(lambda: 1 / 0)
        raise


async def awaits_in_its_clean_up() -> None:
    """Of one turn: it survives one cancel, and not two."""
    try:
        await asyncio.sleep(0)
    finally:
        await asyncio.sleep(0)
        clean.append(True)


clean: list[bool] = []


@pytest.mark.parametrize(
    ("scenario", "modes", "said"),
    [
        *[(swallows, (mode,), "did not come out") for mode in Mode],
        (masks, tuple(Mode), "masked"),
        (leaves_a_task, (Mode.NATIVE,), "tasks left"),
        (leaves_an_error, (Mode.NATIVE,), "ZeroDivisionError"),
        (awaits_in_its_clean_up, (Mode.TWICE,), "not clean"),
    ],
)
async def test_scenario_that_takes_a_cancel_badly_fails(
    scenario: steps.Scenario, modes: tuple[Mode, ...], said: str
) -> None:
    async def after() -> None:
        await asyncio.sleep(0)  # An error in the loop comes a turn later.
        assert clean or scenario is not awaits_in_its_clean_up, "not clean"
        clean.clear()

    with pytest.raises(AssertionError, match=said):
        await cancel_at_every_step(scenario, after, modes=modes)
    for task in asyncio.all_tasks():
        if task.get_name() == "left":
            task.cancel()


async def test_error_in_the_place_of_a_cancel_may_be_allowed() -> None:
    assert (await cancel_at_every_step(masks, nothing, allowed=(KeyError,))).steps == 1


async def test_what_is_done_instead_of_a_cancel_is_done_at_each_step() -> None:
    """Somebody else acts at each of the awaits; what comes out must be allowed."""
    gone = asyncio.Event()
    seen = 0

    async def scenario() -> None:
        nonlocal seen
        for _ in range(3):
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            if gone.is_set():
                seen += 1
                raise ConnectionError("the client has gone")

    async def before() -> None:
        gone.clear()

    with pytest.raises(AssertionError, match="the client has gone"):
        await cancel_at_every_step(scenario, nothing, before=before, instead=gone.set)
    seen = 0
    done = await cancel_at_every_step(
        scenario, nothing, before=before, instead=gone.set, allowed=(ConnectionError,)
    )
    assert done.steps == done.runs == 6
    assert seen >= 5  # At the last step there is no await left that could see it.


async def test_late_cancel_meets_the_result() -> None:
    """In that mode the work is done each time, and only its result is lost."""
    done = 0

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        result = loop.create_future()

        def finish() -> None:
            nonlocal done
            done += 1
            result.set_result(None)

        loop.call_soon(loop.call_soon, finish)
        await result

    assert await cancel_at_every_step(scenario, nothing, modes=(Mode.LATE,)) == Steps(1, 1)
    # Twice undisturbed, once cancelled at its only step, once to see that there is no second.
    assert done == 4
