"""`aiodlock postgres`: sets a database up for locks, or prints the SQL that does."""

from __future__ import annotations

import argparse
import asyncio
import sys
from typing import Final

from aiodlock import NotAllowedError
from aiodlock._backends.postgres import build_setup_sql
from aiodlock._core.backend import TransientError
from aiodlock.cli.errors import CommandError, ExitCode
from aiodlock.cli.options import HelpFormatter, get_urls, redact_url

_TIMEOUT_S: Final = 15.0


def add_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `postgres` to the command line."""
    parser = subparsers.add_parser(
        "postgres",
        help="set a PostgreSQL database up for locks",
        description="Locks in PostgreSQL need three tables and some functions. All their names\n"
        "begin with 'aiodlock'. It is safe to make them again, also while locks are held.",
        epilog="Exit code: 0 done, 64 wrong usage, 69 no answer, 77 not allowed.",
        formatter_class=HelpFormatter,
    )
    parser.add_argument(
        "action",
        choices=("create", "sql"),
        help="create: make them. sql: only print the statement, for a migration of yours",
    )
    parser.add_argument(
        "--url", nargs=1, help="the database: postgresql://user@host/name. Default: AIODLOCK_URL"
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="say nothing but errors")
    parser.set_defaults(run=_run)


def _run(args: argparse.Namespace) -> int:
    if args.action == "sql":
        print(build_setup_sql())
        return 0
    url = get_urls(args, example="postgresql://user@host/database")[0]
    if not url.startswith("postgres"):
        raise CommandError(
            "this command takes a URL that begins with postgresql://", ExitCode.USAGE
        )
    execute_sql(url, build_setup_sql())
    if not args.quiet:
        print(f"aiodlock: {redact_url(url)} is ready for locks", file=sys.stderr)
    return 0


def execute_sql(url: str, statements: str) -> str:
    """Run *statements* in the database at *url*; the server's version.

    Raises:
        CommandError: It does not answer, or refuses.
    """
    from aiodlock._backends.postgres.connection import PostgresDatabase

    async def run() -> str:
        async with PostgresDatabase(url).open_connection(_TIMEOUT_S) as connection:
            await connection.execute(statements)
            return str(connection.get_settings().server_version)

    try:
        return asyncio.run(run())
    except NotAllowedError as error:
        raise CommandError(f"{redact_url(url)}: {error}", ExitCode.NOT_ALLOWED) from None
    except TransientError as error:
        raise CommandError(f"{redact_url(url)}: {error}", ExitCode.UNREACHABLE) from None
