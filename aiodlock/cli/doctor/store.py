"""The doctor at a store other than Redis: the store tells of its dangers, then a lock is tried."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from typing import Final

from aiodlock import LockClient, LockError, NotAllowedError
from aiodlock._core import clock
from aiodlock._core.backend import TransientError
from aiodlock.cli.doctor.catalog import FINDING_KINDS, Finding
from aiodlock.cli.doctor.checks import classify_latency
from aiodlock.cli.doctor.facts import DiagnosticsConfig
from aiodlock.cli.options import get_backend, redact_url

_DIAGNOSE_TIMEOUT_S: Final = 8.0
# So many locks are tried, for so long at most.
_MAX_LATENCY_SAMPLES: Final = 20
_SAMPLING_TIMEOUT_S: Final = 2.0


async def diagnose_backend(url: str, config: DiagnosticsConfig) -> list[Finding]:
    """What endangers a lock at *url*, and what it promises."""
    async with LockClient.from_url(url, prefix=config.prefix, ttl=config.ttl) as locks:
        return [
            Finding(FINDING_KINDS[finding_id], text, redact_url(url))
            async for finding_id, text in _iter_backend_findings(locks, config)
        ]


async def _iter_backend_findings(
    locks: LockClient, config: DiagnosticsConfig
) -> AsyncIterator[tuple[str, str]]:
    try:
        for finding in await get_backend(locks).diagnose(
            ttl=config.ttl, timeout=_DIAGNOSE_TIMEOUT_S
        ):
            yield finding
        yield classify_latency(await _measure_acquire_latencies(locks), config)
    except NotAllowedError as error:
        yield "refused", str(error)
    except (TransientError, LockError) as error:
        yield "unreachable", str(error)


async def _measure_acquire_latencies(locks: LockClient) -> list[float]:
    """How long it takes to get a lock that nobody else knows."""
    lock = locks.lock(f"doctor:{secrets.token_hex(8)}", wait_timeout=0)
    latencies_s: list[float] = []
    deadline = clock.now() + _SAMPLING_TIMEOUT_S
    while len(latencies_s) < _MAX_LATENCY_SAMPLES and (started_at := clock.now()) < deadline:
        async with lock:
            latencies_s.append(clock.now() - started_at)
    return latencies_s
