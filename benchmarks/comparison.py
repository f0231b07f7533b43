"""How locks behave in trouble: a table of docs/explanation/comparison.md.

`python -m benchmarks.comparison try` tries every lock again, and `page` writes the table.

What each lock does when something goes wrong, tried on a real server behind a proxy.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from redis.asyncio import Redis

from aiodlock.testing import LockServer, lock_server
from tests.support.polling import wait_until
from tests.support.proxy import ChaosProxy

from .adapters import CLIENTS
from .adapters.base import LockAdapter, LockHandle
from .harness import environment
from .harness.runner import get_server_version
from .harness.worker_process import WorkerConfig
from .report.markdown import format_table, get_library_label

ASYNC_CLIENTS: Final = (
    *("aiodlock", "redis-py", "fifo", "pottery", "coredis", "redis-lock-py"),
    *("aioredlock", "redlock-ng"),
)
"""Those whose calls are awaited; what blocks cannot be cancelled."""
TTL_S: Final = 20.0
CALL_TIMEOUT_S: Final = 8.0
"""For a call that may hang; well below the ttl, so that nothing came by expiry."""
SETTLE_S: Final = 1.0
"""Time for clean-up in the background, before a key counts as left."""
MAX_CANCEL_STEPS: Final = 40
"""At so many turns of the loop a release is cancelled; more than a release takes."""
ROUNDS: Final = 3
WAITERS: Final = 5
ARRIVAL_INTERVAL_S: Final = 0.05
SHORT_TTL_S: Final = 2.0
ACQUIRED: Final = "got"
NOT_ACQUIRED: Final = "`False`"
RETURNED_NORMALLY: Final = (ACQUIRED, NOT_ACQUIRED)


@dataclass
class TrialContext:
    """One client behind a proxy, with a look at its server past the proxy."""

    adapter: LockAdapter
    proxy: ChaosProxy
    redis: Redis
    name_counter: itertools.count[int] = field(default_factory=itertools.count)

    async def create_fresh_lock(self, ttl_s: float = TTL_S) -> tuple[str, LockHandle]:
        """A name that nobody had, on a connection that is there and knows the scripts."""
        for _ in range(2):
            handle = self.adapter.create_handle(f"trial-{next(self.name_counter)}", ttl_s)
            await handle.release(await handle.acquire())
        name = f"trial-{next(self.name_counter)}-x"
        return name, self.adapter.create_handle(name, ttl_s)

    async def key_exists(self, name: str) -> bool:
        return bool(await self.redis.exists(self.adapter.key_for(name)))

    async def describe_final_state(self, name: str) -> str:
        """What became of the key, a moment later."""
        await asyncio.sleep(SETTLE_S)
        return "left until its ttl" if await self.key_exists(name) else "free"


async def try_cancelled_release(context: TrialContext) -> str:
    """A release is cancelled at one turn of the loop after the other."""
    names = []
    for steps in range(1, MAX_CANCEL_STEPS + 1):  # At 0 it would not even begin.
        name, handle = await context.create_fresh_lock()
        names.append(name)
        release_task = asyncio.ensure_future(handle.release(await handle.acquire()))
        for _ in range(steps):
            await asyncio.sleep(0)
        release_task.cancel()
        await asyncio.wait([release_task])
    await asyncio.sleep(SETTLE_S)
    leaked = [name for name in names if await context.key_exists(name)]
    return "at some of them left until its ttl" if leaked else "free, each time"


async def try_cancelled_acquire(context: TrialContext) -> str:
    """An acquisition is cancelled when the server has granted, and the reply is on its way."""
    name, handle = await context.create_fresh_lock()
    context.proxy.delay_replies(SETTLE_S, name.encode())
    acquire_task = asyncio.ensure_future(handle.acquire())
    await wait_until(lambda: context.key_exists(name), CALL_TIMEOUT_S)
    acquire_task.cancel()
    await asyncio.wait([acquire_task])
    context.proxy.heal()
    await asyncio.sleep(SETTLE_S)
    return await context.describe_final_state(name)


async def try_lost_acquire_reply(context: TrialContext) -> str:
    """The server grants; its reply is lost, and with it the connection."""
    name, handle = await context.create_fresh_lock()
    context.proxy.drop_replies(1, name.encode(), close=True)
    outcome, lease = await _capture_outcome(handle.acquire())
    if outcome == ACQUIRED:
        await handle.release(lease)
        return outcome
    return f"{outcome}; {await context.describe_final_state(name)}"


async def try_lost_release_reply(context: TrialContext) -> str:
    """The server releases; its reply is lost, and with it the connection."""
    name, handle = await context.create_fresh_lock()
    lease = await handle.acquire()
    context.proxy.drop_replies(1, name.encode(), close=True)
    outcome, _ = await _capture_outcome(handle.release(lease))
    return f"{'no error' if outcome in RETURNED_NORMALLY else outcome}; {await context.describe_final_state(name)}"


async def try_waiter_order(context: TrialContext) -> str:
    """Five tasks come one after the other; the lock is released, and each releases at once."""
    in_order = 0
    for _ in range(ROUNDS):
        name, first = await context.create_fresh_lock()
        acquire_order: list[int] = []
        lease = await first.acquire()
        waiters = []
        for number in range(WAITERS):
            waiters.append(
                asyncio.create_task(_acquire_and_record(context, name, number, acquire_order))
            )
            await asyncio.sleep(ARRIVAL_INTERVAL_S)
        await first.release(lease)
        await asyncio.wait_for(asyncio.gather(*waiters), CALL_TIMEOUT_S)
        in_order += acquire_order == sorted(acquire_order)
    return "in order of arrival" if in_order == ROUNDS else "in any order"


async def try_long_hold(context: TrialContext) -> str:
    """The work takes three times the ttl, with the options that the benchmarks use."""
    name, handle = await context.create_fresh_lock(SHORT_TTL_S)
    lease = await handle.acquire()
    await asyncio.sleep(3 * SHORT_TTL_S)
    is_extended = await context.key_exists(name)
    await _capture_outcome(handle.release(lease))
    return "extended" if is_extended else "over after the ttl"


TRIALS: Final[dict[str, Callable[[TrialContext], Awaitable[str]]]] = {
    "release cancelled, at each of its steps": try_cancelled_release,
    "acquire cancelled when already granted": try_cancelled_acquire,
    "reply to acquire lost": try_lost_acquire_reply,
    "reply to release lost": try_lost_release_reply,
    "five waiters": try_waiter_order,
    "work of three ttls": try_long_hold,
}
"""By the words for it in the table."""


async def _acquire_and_record(
    context: TrialContext, name: str, number: int, acquire_order: list[int]
) -> None:
    handle = context.adapter.create_handle(name, TTL_S)
    lease = await handle.acquire()
    acquire_order.append(number)
    await handle.release(lease)


async def _capture_outcome(call: Awaitable[Any]) -> tuple[str, Any]:
    """How a call ended, in a word; what it returned."""
    try:
        result = await asyncio.wait_for(call, CALL_TIMEOUT_S)
    except TimeoutError:
        return f"nothing for {CALL_TIMEOUT_S:.0f} s", None
    except Exception as error:
        return f"`{type(error).__name__}`", None
    return (NOT_ACQUIRED if result is False else ACQUIRED), result


async def run_trials(client: str, server: LockServer) -> dict[str, str]:
    """What one client did in each trial."""
    outcomes = {}
    async with Redis.from_url(server.url) as redis:
        for title, trial in TRIALS.items():
            await redis.flushall()
            async with ChaosProxy(server.port) as proxy:
                adapter = CLIENTS[client].create_adapter()
                await adapter.open(WorkerConfig(client, "cycles", (proxy.port,), WAITERS + 1, 0, 0))
                try:
                    outcomes[title] = await trial(TrialContext(adapter, proxy, redis))
                finally:
                    proxy.heal()
                    await adapter.aclose()
    return outcomes


def run_trials_on_new_server(client: str) -> dict[str, str]:
    """The same, with a server of its own."""
    with lock_server() as server:
        return asyncio.run(run_trials(client, server))


DOCS_DIR: Final = Path(__file__).parents[1] / "docs"
PAGE_PATH: Final = DOCS_DIR / "explanation" / "comparison.md"
RESULTS_PATH: Final = DOCS_DIR / "benchmarks" / "behaviours.json"
BEGIN_MARKER: Final = "<!-- behaviours: python -m benchmarks.comparison page -->"
END_MARKER: Final = "<!-- end of behaviours -->"
SUBPROCESS_TIMEOUT_S: Final = 300.0


def main(argv: list[str]) -> None:
    """Do what the command line says."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.comparison", description=__doc__)
    parser.add_argument("command", choices=("try", "one", "page"))
    parser.add_argument("client", nargs="?")
    options = parser.parse_args(argv)
    if options.command == "one":
        json.dump(run_trials_on_new_server(options.client), sys.stdout)
    elif options.command == "try":
        RESULTS_PATH.write_text(json.dumps(_run_all_trials(), indent=1) + "\n")
    else:
        PAGE_PATH.write_text(render_page(PAGE_PATH.read_text()))


def render_page(page: str) -> str:
    """*page* with its table as the file says."""
    before, begin, rest = page.partition(BEGIN_MARKER)
    _, end, after = rest.partition(END_MARKER)
    rendered = render_table(json.loads(RESULTS_PATH.read_text()))
    return f"{before}{begin}\n\n{rendered}\n\n{end}{after}"


def render_table(results: Mapping[str, Any]) -> str:
    """One line for each lock."""
    environment_info = results["about"]
    rows = (
        (
            f"{get_library_label(client)} {_get_client_version(client, environment_info)}",
            *(outcomes[title] for title in TRIALS),
        )
        for client, outcomes in results["outcomes"].items()
    )
    caption = f"Tried on {environment_info['date'][:10]}, {environment_info['python']}, {environment_info['server']}."
    return f"{format_table(('', *TRIALS), rows)}\n\n{caption}"


def _get_client_version(client: str, environment_info: Mapping[str, Any]) -> str:
    requirement = CLIENTS[client].requirement
    distribution = "redis" if client == "redis-py" else requirement[0] if requirement else client
    return str(environment_info["packages"][distribution])


def _run_all_trials() -> dict[str, Any]:
    """Each in a process of its own; fails if one is not installed."""
    outcomes = {}
    for client in ASYNC_CLIENTS:
        if reason := CLIENTS[client].get_skip_reason():
            raise SystemExit(f"{client}: {reason}")
        command = [sys.executable, "-W", "ignore", "-m", "benchmarks.comparison", "one", client]
        process = subprocess.run(
            command, stdout=subprocess.PIPE, timeout=SUBPROCESS_TIMEOUT_S, check=True
        )
        outcomes[client] = json.loads(process.stdout)
    environment_info = {
        **environment.describe_environment(),
        "server": asyncio.run(get_server_version()),
    }
    keys = ("date", "python", "packages", "server")
    return {"about": {key: environment_info[key] for key in keys}, "outcomes": outcomes}


if __name__ == "__main__":
    main(sys.argv[1:])
