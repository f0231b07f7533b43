"""Run the example from the page on semaphores with a slow API."""

from __future__ import annotations

import time
from typing import Any

from aiodlock.testing import LockServer
from conftest import DOCS_REDIS_URL
from tests.support.processes.base import extract_code_blocks, run_async_block
from tests.support.timing import assert_elapsed


async def test_every_payment_of_a_long_batch_is_sent(server: LockServer) -> None:
    """The 30 payments take 10 s each, and five run at once."""
    source = extract_code_blocks("primitives/semaphore.md", "# Semaphore")[0]
    source = source.replace("sleep(0.01)", "sleep(10); sent.append(payment_id)")
    example: dict[str, Any] = {"sent": []}
    started = time.monotonic()
    try:
        await run_async_block(source.replace(DOCS_REDIS_URL, server.url), example)
    finally:
        await example["locks"].aclose()
    assert sorted(example["sent"]) == list(range(30))
    assert_elapsed(started, 60)
