"""Run the generator from the page on generators with consumers that stop early or lose it."""

import asyncio
from contextlib import aclosing, closing

import pytest

from aiodlock import LeaseLostError, LockClient, sync
from aiodlock.testing import lose_lease
from tests.support.processes.base import extract_code_blocks, run_source


@pytest.mark.parametrize("wrap", [asyncio.ensure_future, lambda step: step], ids=["task", "plain"])
async def test_generator_releases_when_closed_and_reports_a_loss(locks: LockClient, wrap) -> None:
    (source,) = extract_code_blocks("how-to/generators-and-subprocesses.md", "## Generators")
    definition, _, _ = source.partition("async with aclosing")
    answer = run_source(definition, locks=locks)["answer"]
    async with aclosing(answer()) as words:
        assert await wrap(anext(words)) == "one"
    assert not (await locks.lock("chat:1").inspect()).held

    async with aclosing(answer()) as words:
        assert await wrap(anext(words)) == "one"
        await lose_lease(locks, "chat:1")
        with pytest.raises(LeaseLostError):
            await wrap(anext(words))


def test_blocking_generator_releases_when_closed() -> None:
    def answer():
        with locks.lock("chat:1"):
            yield "one"

    with sync.LockClient.from_url("memory://") as locks:
        with closing(answer()) as words:
            next(words)
            assert locks.lock("chat:1").inspect().held
        assert not locks.lock("chat:1").inspect().held
