"""`aiodlock show`: everything about one name."""

from __future__ import annotations

import argparse
import asyncio

from aiodlock.cli.admin.formatting import all_as_json, check_name, lines, print_json
from aiodlock.cli.options import add_connection_options, speak


def add_to(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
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
    speak(args)
    return asyncio.run(_show(args))


async def _show(args: argparse.Namespace) -> int:
    # Here: it loads redis-py, which `--help` can do without.
    from aiodlock.cli.admin.queries import site_of

    check_name(args.name)
    async with site_of(args) as site:
        look = await site.look(args.name)
    if args.json:
        print_json(all_as_json(look))
    else:
        print("\n".join(lines(look)))
    return 0
