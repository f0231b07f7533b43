"""The doctor at a store other than Redis: the store tells of its dangers, then a lock is tried.

`aiodlock doctor` on the command line: its options, its outcome as an exit code.

What this server promises a lock, and what endangers it. Nothing is changed, and no key stays.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import secrets
import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Final

from aiodlock import LockClient, LockError, NotAllowedError
from aiodlock._backends import is_redis_url
from aiodlock._backends.redis.diagnostics.checks import classify_latency
from aiodlock._backends.redis.diagnostics.facts import DiagnosticsConfig
from aiodlock._core import clock
from aiodlock._core.backend import TransientError
from aiodlock._core.clock import MAX_TTL_S, MIN_TTL_S
from aiodlock._core.validation import validate_prefix
from aiodlock.cli import options
from aiodlock.cli.doctor.catalog import FINDING_KINDS, Finding
from aiodlock.cli.errors import CommandError, ExitCode
from aiodlock.cli.options import get_backend, redact_url
from aiodlock.cli.terminal import supports_color

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiodlock._backends.redis.diagnostics.facts import DiagnosticsConfig, ServerFacts
    from aiodlock.cli.doctor.catalog import Finding


def add_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `doctor` to the command line."""
    parser = subparsers.add_parser(
        "doctor",
        help="see what a server promises a lock, and what endangers it",
        description="Connects, and says what this server promises a lock and what endangers it:"
        " its memory, disk, replicas, clock, speed, what this user may do, and what is left under"
        " the prefix. It changes no setting, leaves no key, and takes 20 s at most.",
        epilog="Exit code: 0 nothing worse than a note, 1 a warning, 2 a danger, 69 no server"
        " answers, 64 wrong options.",
    )
    options.add_connection_options(parser)
    parser.add_argument(
        "--ttl",
        type=_parse_ttl,
        default=30.0,
        metavar="SECONDS",
        help="of the locks that will be here; default: %(default)g",
    )
    parser.add_argument("--json", action="store_true", help="say it to a program")
    parser.set_defaults(run=_run)


def _run(args: argparse.Namespace) -> int:
    # Here and not above: `--help` can do without redis-py.
    from aiodlock._backends.redis.diagnostics.facts import DiagnosticsConfig
    from aiodlock.cli.doctor import report as show
    from aiodlock.cli.doctor.catalog import Severity

    options.configure_logging(args)
    urls = options.get_urls(args)
    try:
        config = DiagnosticsConfig(args.ttl, validate_prefix(args.prefix))
    except ValueError as error:
        raise CommandError(str(error), ExitCode.USAGE) from None
    results, code = asyncio.run(run_diagnostics(urls, config))
    if args.json:
        print(show.format_json(results, config, code))
        return code
    visible = [
        finding for finding in results if not args.quiet or finding.kind.severity is not Severity.OK
    ]
    if visible:
        print(show.format_text(visible, config, use_color=supports_color(sys.stdout)))
    return code


async def run_diagnostics(
    urls: Sequence[str], config: DiagnosticsConfig
) -> tuple[list[Finding], int]:
    """What is found at *urls*, all of them asked at once, with the exit code for that."""
    from aiodlock._backends.redis.diagnostics.checks import run_checks
    from aiodlock._backends.redis.diagnostics.collect import collect_facts
    from aiodlock._backends.redis.diagnostics.quorum_checks import run_quorum_checks

    if not is_redis_url(urls[0]):
        results = await diagnose_backend(urls[0], config)
        is_unreachable = results[0].kind.id in _UNREACHABLE_FINDING_IDS
        return results, ExitCode.UNREACHABLE if is_unreachable else compute_exit_code((), results)
    nodes = await asyncio.gather(*(collect_facts(url, config) for url in urls))
    is_quorum = len(nodes) > 1
    results = [
        finding for node in nodes for finding in run_checks(node, config, is_quorum_node=is_quorum)
    ]
    if is_quorum:
        results += run_quorum_checks(nodes)
    return results, compute_exit_code(nodes, results)


_UNREACHABLE_FINDING_IDS = ("unreachable", "not-redis", "certificate")


def compute_exit_code(nodes: Sequence[ServerFacts], results: Sequence[Finding]) -> int:
    """1 and 2 are what monitoring takes for a warning and for worse; no lock at all is 69."""
    from aiodlock.cli.doctor.catalog import Severity, get_worst_severity

    unreachable_nodes = [
        node
        for node in nodes
        if node.failure is not None and node.failure[0] in _UNREACHABLE_FINDING_IDS
    ]
    if unreachable_nodes and len(nodes) - len(unreachable_nodes) < len(nodes) // 2 + 1:
        return ExitCode.UNREACHABLE
    return {Severity.WARNING: 1, Severity.DANGER: 2}.get(get_worst_severity(results), 0)


def _parse_ttl(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not MIN_TTL_S <= seconds <= MAX_TTL_S:  # also refuses nan
        raise argparse.ArgumentTypeError(f"must be from {MIN_TTL_S:g} to {MAX_TTL_S:g}")
    return seconds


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
