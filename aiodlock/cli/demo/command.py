"""`aiodlock demo`: options and exit code."""

from __future__ import annotations

import argparse
import signal
import sys
from contextlib import ExitStack

from aiodlock._backends import is_redis_url
from aiodlock.cli.errors import CommandError, ExitCode
from aiodlock.cli.options import get_urls


def add_parser(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `demo` to the command line."""
    parser = subparsers.add_parser(
        "demo",
        help="see what goes wrong with locks made by hand, and that it does not here",
        description="Two locks as they are often written by hand, then aiodlock's, under the"
        " same load and the same kill of a holder. Every figure is measured.",
        epilog="Exit code: 0 all went as it should, 1 not so, 69 no server to show it on.",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=15.0,
        metavar="S",
        help="how long it may take, about; 10 to 600, else %(default)g",
    )
    parser.add_argument(
        "--store",
        choices=("redis", "postgres"),
        default="redis",
        help="which embedded server to start. Default: %(default)s",
    )
    parser.add_argument(
        "--url",
        nargs=1,
        help="a server of yours instead of an embedded one; the demo's keys begin with"
        " 'aiodlock-demo:' and are deleted at its end",
    )
    parser.set_defaults(run=_run)


def _run(args: argparse.Namespace) -> int:
    if not 10 <= args.seconds <= 600:  # Also refuses nan.
        args.parser.error("--seconds must be from 10 to 600")
    # Here and not above: they load half of redis-py, which other commands can do without.
    from aiodlock.cli.demo.scenario import run_demo
    from aiodlock.testing import lock_server, postgres_server

    start_server = postgres_server if args.store == "postgres" else lock_server
    with ExitStack() as stack:
        # As Ctrl-C, by an exception: else the server's files, and keys on yours, would stay.
        previous_handler = signal.signal(signal.SIGTERM, lambda signum, _: sys.exit(128 + signum))
        stack.callback(signal.signal, signal.SIGTERM, previous_handler)
        try:
            url = get_urls(args)[0] if args.url else stack.enter_context(start_server()).url
        except RuntimeError as error:
            raise CommandError(str(error), ExitCode.UNREACHABLE) from None
        if not (is_redis_url(url) or url.startswith("postgres")):
            raise CommandError("the demo runs on Redis, Valkey and PostgreSQL", ExitCode.USAGE)
        return 0 if run_demo(url, args.seconds) else 1
