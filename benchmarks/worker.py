"""One client at its work, in a process of its own: ``python -m benchmarks.worker <order>``.

It says `ready`, waits for `go`, works, says `done`, waits for `end`, says its result as JSON.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import os
import resource
import sys
from collections.abc import Callable
from typing import Any

from . import adapters
from .harness.worker_process import ParentChannel, WorkerConfig
from .workloads import WORKLOADS

CLOSE_TIMEOUT_S = 3.0


async def run_workload(config: WorkerConfig) -> None:
    """Do as told."""
    channel = ParentChannel()
    adapter = adapters.CLIENTS[config.client].create_adapter()
    await adapter.open(config)
    gc.collect()
    result = await WORKLOADS[config.workload](adapter, config, channel)
    channel.send_result(result)
    try:
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await adapter.aclose()
    except Exception as error:  # The result stands; how a peer closes is not measured.
        print(f"closing: {error!r}", file=sys.stderr)  # noqa: T201


def raise_open_file_limit() -> None:
    """A connection for each task, where a peer wants that."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def main(config_json: str) -> None:
    """Do as told in *config_json*; the process ends here."""
    config = WorkerConfig.from_json(config_json)
    raise_open_file_limit()
    loop_factory: Callable[[], Any] | None = None
    if adapters.CLIENTS[config.client].uvloop:
        loop_factory = importlib.import_module("uvloop").new_event_loop
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(run_workload(config))
        sys.stdout.flush()
        os._exit(0)  # At once: threads of a peer may wait for ever.


if __name__ == "__main__":
    main(sys.argv[1])
