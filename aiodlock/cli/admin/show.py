"""`aiodlock show`: everything about one name."""

from __future__ import annotations

import argparse
import asyncio

from aiodlock.cli.admin.formatting import (
    format_report,
    full_report_to_json,
    print_json,
    require_valid_name,
)
from aiodlock.cli.admin.queries import open_admin_client
from aiodlock.cli.options import add_connection_options, configure_logging


def add_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `show` to the command line."""
    parser = subparsers.add_parser(
        "show",
        help="everything about one name: who holds it, who waits, and for how long",
        description="Everything about one name: its key, who holds it, how long for, the fencing"
        " token, each waiter by its place with how long it has waited and whether it still gives"
        " signs of life; over a quorum, what each node says. One request to each server, which"
        " changes nothing.",
        epilog="Exit code: 0 it was told, whether somebody holds it or not; 64 usage, 69 no answer,"
        " 77 the server forbids it.",
    )
    parser.add_argument("name", metavar="NAME", help="what is locked")
    parser.add_argument("--json", action="store_true", help="say it as JSON, on stdout")
    add_connection_options(parser)
    parser.set_defaults(run=_run)


def _run(args: argparse.Namespace) -> int:
    configure_logging(args)
    return asyncio.run(_run_async(args))


async def _run_async(args: argparse.Namespace) -> int:
    require_valid_name(args.name)
    async with open_admin_client(args) as admin:
        report = await admin.fetch_report(args.name)
    if args.json:
        print_json(full_report_to_json(report))
    else:
        print("\n".join(format_report(report)))
    return 0
