"""`aiodlock ls`: the names that are held or waited for."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import signal
import sys
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from aiodlock import ServerUnreachable
from aiodlock.cli.admin.formatting import HEAD, MAY_CUT, as_json, print_json, row, say
from aiodlock.cli.admin.shares import table_of
from aiodlock.cli.options import add_connection_options, seconds, shown, speak, urls_of
from aiodlock.cli.table import table
from aiodlock.cli.terminal import harmless

if TYPE_CHECKING:
    from rich.console import ConsoleDimensions

    from aiodlock.cli.admin.queries import Site
    from aiodlock.cli.admin.search import Listing

_EVERY_S: Final = 2.0
_LIMIT: Final = 1000
_LIMIT_MOST: Final = 100_000


def add_to(subparsers: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `ls` to the command line."""
    parser = subparsers.add_parser(
        "ls",
        help="list the names that are held or waited for",
        description="Lists the names that are held or waited for: as what, by whom (the first 8"
        " digits of the client's id; `show` has all), the time left, the fencing token, how many"
        " wait, and for how long the first of them has. Of several holders it is the one whose time"
        " ends first. Above that, for each share among them: its members, how many names each has,"
        " and who gives or takes some.",
        epilog="It looks through all keys of the server with SCAN, 1000 at a time, whether they are"
        " locks or not, then asks about each name that it found; it never uses KEYS and changes"
        " nothing. Exit code: 0 it was told, 64 usage, 69 no answer, 77 the server forbids it"
        " (besides what a lock needs, it needs +scan).",
    )
    parser.add_argument(
        "pattern",
        metavar="PATTERN",
        nargs="?",
        default="*",
        help="only names like this: * stands for any text, ? for one character, [abc] for one of"
        " them, [!abc] for any other; quote it from the shell. Default: all",
    )
    parser.add_argument(
        "--limit",
        type=_limit,
        default=_LIMIT,
        metavar="N",
        help=f"stop searching when more than N names were found, 1 to {_LIMIT_MOST}; default:"
        " %(default)s",
    )
    parser.add_argument(
        "--watch",
        type=_interval,
        nargs="?",
        const=_EVERY_S,
        metavar="SECONDS",
        help="tell it again and again, with a pause of so many seconds (at least 0.1, and at least"
        f" as long as the search took; alone: {_EVERY_S:g}), until Ctrl-C. With --json, a line each"
        " time",
    )
    parser.add_argument("--json", action="store_true", help="say it as JSON, on stdout")
    add_connection_options(parser)
    parser.set_defaults(run=_run)


def _limit(text: str) -> int:
    value = int(text)
    if not 1 <= value <= _LIMIT_MOST:
        raise argparse.ArgumentTypeError(f"must be from 1 to {_LIMIT_MOST}; got {text}")
    return value


def _interval(text: str) -> float:
    try:
        return max(0.1, seconds(text))
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"must be seconds; got {text!r} (a pattern goes before --watch)"
        ) from None


def _run(args: argparse.Namespace) -> int:
    speak(args)
    return asyncio.run(_list(args))


async def _list(args: argparse.Namespace) -> int:
    # Here: they load redis-py, which `--help` can do without.
    from aiodlock.cli.admin.queries import site_of
    from aiodlock.cli.admin.search import listing_of

    async with site_of(args) as site:
        if args.watch is not None:
            with _until_signal() as ended, _open_display(args) as show:
                await _watch(site, args, ended, show)
            return 0
        listing = await listing_of(site, args.pattern, limit=args.limit)
    if args.json:
        print_json(_as_json(listing, args))
    else:
        print("\n".join(_table(listing)))
        for text in _missing(listing, args):
            say(args, text)
    return 0


async def _watch(
    site: Site, args: argparse.Namespace, ended: asyncio.Event, show: Callable[[Listing, str], None]
) -> None:
    """Show listings until `ended` is set. Only the first query fails if the server is down."""
    from aiodlock.cli.admin.search import listing_of

    listing, trouble = await listing_of(site, args.pattern, limit=args.limit), ""
    took = 0.0
    while not ended.is_set():
        show(listing, trouble)
        # A large keyspace is searched for half of the time at most.
        await asyncio.sleep(max(args.watch, took))
        started = time.monotonic()
        try:
            listing, trouble = await listing_of(site, args.pattern, limit=args.limit), ""
        except ServerUnreachable as error:
            trouble = str(error)
        took = time.monotonic() - started


@contextlib.contextmanager
def _until_signal() -> Iterator[asyncio.Event]:
    """End the block, without an error, when Ctrl-C or SIGTERM comes.

    The event says so, too: on Python 3.11 redis-py swallows a cancel now and then.
    """
    loop, task, ended = asyncio.get_running_loop(), asyncio.current_task(), asyncio.Event()
    assert task is not None

    def end() -> None:
        ended.set()
        task.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, end)
    try:
        yield ended
    except asyncio.CancelledError:
        task.uncancel()
    finally:
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.remove_signal_handler(number)


@contextlib.contextmanager
def _open_display(args: argparse.Namespace) -> Iterator[Callable[[Listing, str], None]]:
    """Yield a function that shows a listing: full screen in a terminal, otherwise appended."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = Console()
    live = Live(console=console, screen=True, auto_refresh=False)

    def append(listing: Listing, trouble: str) -> None:
        if args.json:
            print_json(_as_json(listing, args) | {"trouble": trouble or None}, indent=None)
        else:
            print(*_heading(listing, trouble, args), *_table(listing), "", sep="\n", flush=True)

    def redraw(listing: Listing, trouble: str) -> None:
        lines = _fit_to_screen(_heading(listing, trouble, args), listing, console.size)
        live.update(Text("\n".join(lines), no_wrap=True, overflow="ellipsis"), refresh=True)

    # With FORCE_COLOR set, rich considers even a pipe interactive.
    if args.json or not (sys.stdout.isatty() and console.is_interactive):
        yield append
        return
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # Not every encoding has rich's ellipsis.
    with live:
        console.show_cursor()  # Otherwise Ctrl-Z would leave the shell without a cursor.
        yield redraw


def _fit_to_screen(heading: list[str], listing: Listing, size: ConsoleDimensions) -> list[str]:
    """Return the lines that fit on the screen, without rendering the rows that cannot."""
    lines = heading + _table(listing, size.width, size.height)
    if len(lines) <= size.height:
        return lines
    skipped = len(listing.shares[size.height :]) + len(listing.looks[size.height :])
    visible = lines[: size.height - 1]
    hidden = len(lines) - len(visible) + skipped
    return [*visible, f"... and {hidden} more: the terminal is too small"]


def _table(listing: Listing, columns: int | None = None, max_rows: int | None = None) -> list[str]:
    rows = [row(look) for look in listing.looks[:max_rows]]
    names = table(HEAD, rows, coloured=False, columns=columns, may_cut=MAY_CUT)
    return table_of(listing.shares[:max_rows], columns) + names


def _heading(listing: Listing, trouble: str, args: argparse.Namespace) -> list[str]:
    servers = ", ".join(map(shown, urls_of(args)))
    title = f"{time.strftime('%H:%M:%S')}  {servers}  {harmless(args.prefix + args.pattern)}"
    if trouble:
        return [title, f"no answer now; what follows is old: {harmless(trouble)}"]
    return [title, *_missing(listing, args)]


def _missing(listing: Listing, args: argparse.Namespace) -> list[str]:
    """What the table does not tell by itself."""
    told = [f"{node} does not answer: {harmless(why)}" for node, why in listing.silent.items()]
    if not listing.is_complete:
        told.append(f"there are more than {args.limit} names: give a PATTERN, or a larger --limit")
    if not listing.looks:
        told.append(f"no name like {harmless(args.pattern)} is held or waited for")
    return told


def _as_json(listing: Listing, args: argparse.Namespace) -> dict[str, Any]:
    return {
        "at": time.time(),
        "prefix": args.prefix,
        "pattern": args.pattern,
        "is_complete": listing.is_complete,
        "silent": listing.silent,
        "names": [as_json(look) for look in listing.looks],
        "shares": listing.shares,
    }
