"""The doctor at a store other than Redis: the store tells of its dangers, then a lock is tried."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from typing import Final

from aiodlock import LockClient, LockError, NotAllowedError
from aiodlock._core import clock
from aiodlock._core.backend import NoAnswer
from aiodlock.cli.doctor.catalog import KINDS, Finding
from aiodlock.cli.doctor.checks import speed
from aiodlock.cli.doctor.facts import Plan
from aiodlock.cli.options import shown, telling

_EXAMINE_S: Final = 8.0
# So many locks are tried, for so long at most.
_TRIES: Final = 20
_TRIES_S: Final = 2.0


async def findings_at(url: str, plan: Plan) -> list[Finding]:
    """What endangers a lock at *url*, and what it promises."""
    async with LockClient.from_url(url, prefix=plan.prefix, ttl=plan.ttl) as locks:
        return [Finding(KINDS[kind], text, shown(url)) async for kind, text in _seen(locks, plan)]


async def _seen(locks: LockClient, plan: Plan) -> AsyncIterator[tuple[str, str]]:
    try:
        for seen in await telling(locks).examine(ttl=plan.ttl, within=_EXAMINE_S):
            yield seen
        yield speed(await _latencies_s(locks), plan)
    except NotAllowedError as error:
        yield "refused", str(error)
    except (NoAnswer, LockError) as error:
        yield "unreachable", str(error)


async def _latencies_s(locks: LockClient) -> list[float]:
    """How long it takes to get a lock that nobody else knows."""
    lock = locks.lock(f"doctor:{secrets.token_hex(8)}", wait_timeout=0)
    latencies_s: list[float] = []
    end = clock.now() + _TRIES_S
    while len(latencies_s) < _TRIES and (asked_at := clock.now()) < end:
        async with lock:
            latencies_s.append(clock.now() - asked_at)
    return latencies_s
