"""`aiodlock doctor` on the command line: its options, its outcome as an exit code.

What this server promises a lock, and what endangers it. Nothing is changed, and no key stays.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import sys
from typing import TYPE_CHECKING

from aiodlock._backends import is_redis_url
from aiodlock._core import tokens
from aiodlock._core.clock import MAX_TTL_S, MIN_TTL_S
from aiodlock.cli import options
from aiodlock.cli.table import supports_color

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiodlock.cli.doctor.catalog import Finding
    from aiodlock.cli.doctor.facts import DiagnosticsConfig, ServerFacts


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
    from aiodlock.cli.doctor import report as show
    from aiodlock.cli.doctor.catalog import Severity
    from aiodlock.cli.doctor.facts import DiagnosticsConfig

    options.configure_logging(args)
    urls = options.get_urls(args)
    try:
        config = DiagnosticsConfig(args.ttl, tokens.validate_prefix(args.prefix))
    except ValueError as error:
        raise options.CommandError(str(error), options.ExitCode.USAGE) from None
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
    from aiodlock.cli.doctor.checks import run_checks
    from aiodlock.cli.doctor.collect import collect_facts
    from aiodlock.cli.doctor.quorum_checks import run_quorum_checks
    from aiodlock.cli.doctor.store import diagnose_backend

    if not is_redis_url(urls[0]):
        results = await diagnose_backend(urls[0], config)
        is_unreachable = results[0].kind.id in _UNREACHABLE_FINDING_IDS
        return results, options.ExitCode.UNREACHABLE if is_unreachable else compute_exit_code(
            (), results
        )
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
        return options.ExitCode.UNREACHABLE
    return {Severity.WARNING: 1, Severity.DANGER: 2}.get(get_worst_severity(results), 0)


def _parse_ttl(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not MIN_TTL_S <= seconds <= MAX_TTL_S:  # also refuses nan
        raise argparse.ArgumentTypeError(f"must be from {MIN_TTL_S:g} to {MAX_TTL_S:g}")
    return seconds
