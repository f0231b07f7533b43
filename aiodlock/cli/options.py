"""What every command that talks to servers shares: which they are, what it says, how it ends.

A command's `run` may raise `CommandError`, and any `LockError` by way of `to_command_error`; `main` prints
the one as a line on stderr, with its exit code.

How `--help` looks: the same on every Python, paragraphs as they were written.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import sys
import warnings
from typing import TYPE_CHECKING, Final, cast
from urllib.parse import urlsplit

from aiodlock import LockClient, NotAllowedError, QuorumError, ServerUnreachable, WrongLockTypeError
from aiodlock._backends import create_factory, is_redis_url
from aiodlock._core.backend import SupportsDiagnostics
from aiodlock.cli.errors import CommandError, ExitCode


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    """`-w, --wait SECONDS` on one line, as Python 3.13 has it, in place of naming SECONDS twice."""

    def _format_action_invocation(self, action: argparse.Action) -> str:
        if not action.option_strings or action.nargs == 0:
            return super()._format_action_invocation(action)
        value = self._format_args(action, (action.dest or "").upper())
        return f"{', '.join(action.option_strings)} {value}"


if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aiodlock import LockError

log = logging.getLogger("aiodlock.cli")

_URL_ENV_VAR: Final = "AIODLOCK_URL"
HOLDERS_ENV_VAR: Final = "AIODLOCK_HOLDERS"
"""Says who holds for every `aiodlock run` around this command, with a space between."""
# A comma within a URL is none between two of them.
_URL_SEPARATOR: Final = re.compile(r"[\s,]+(?=[\w+]+://)|\s+")


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    """Add `--url`, `--prefix`, `-q` and `-v`."""
    group = parser.add_argument_group("where the locks are, and what is said")
    group.add_argument(
        "--url",
        action="append",
        metavar="URL",
        help="the server: redis://host:6379/0, rediss://, unix://, postgresql://, etcd:// or"
        " zookeeper://; three or more of Redis are a quorum of independent servers."
        " Default: AIODLOCK_URL, with a space or a comma"
        " between several. A password belongs there: everybody on the machine can read the"
        " options of a command",
    )
    group.add_argument(
        "--prefix",
        default="aiodlock:",
        metavar="TEXT",
        help="what every key begins with. Default: %(default)s",
    )
    verbosity = group.add_mutually_exclusive_group()
    verbosity.add_argument("-q", "--quiet", action="store_true", help="say nothing but errors")
    verbosity.add_argument(
        "-v", "--verbose", action="store_true", help="say what is done, too; all of it on stderr"
    )


def parse_seconds(text: str) -> float:
    """A number of seconds, at least 0."""
    value = float(text)
    if not 0 <= value <= 1e9:  # Refuses nan, too.
        raise argparse.ArgumentTypeError(f"must be seconds, at least 0; got {text!r}")
    return value


class _NoTracebackFormatter(logging.Formatter):
    """No tracebacks: what failed is not our code, but what people run or ask for."""

    def formatException(self, ei: object) -> str:  # noqa: N802 - its name in the library
        return ""


def configure_logging(args: argparse.Namespace) -> None:
    """Let warnings come out on stderr; with `-v` news too, with `-q` errors only."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_NoTracebackFormatter("aiodlock: %(message)s"))
    logger = logging.getLogger("aiodlock")
    logger.addHandler(handler)
    logger.setLevel(
        logging.INFO if args.verbose else logging.ERROR if args.quiet else logging.WARNING
    )


def get_urls(args: argparse.Namespace, *, example: str = "redis://localhost:6379/0") -> list[str]:
    """The servers that the options, or else the environment, name.

    Raises:
        CommandError: There is none, or one that is no URL of a server.
    """
    urls: list[str] = args.url or _split_urls(os.environ.get(_URL_ENV_VAR, ""))
    if not urls:
        # No default: on a machine that lost its variable a job would lock a server of its own.
        raise CommandError(
            f"which server? Give --url {example}, or set AIODLOCK_URL",
            ExitCode.USAGE,
        )
    for url in urls:
        _validate_url(url, "--url" if args.url else _URL_ENV_VAR)
    if len(urls) > 1 and not all(map(is_redis_url, urls)):
        raise CommandError(
            "several URLs are a quorum, which only Redis has: give one", ExitCode.USAGE
        )
    return urls


def build_client(
    args: argparse.Namespace, *, ttl: float = 30.0, wait_timeout: float | None = None
) -> LockClient:
    """A client on those servers: on one, or on a quorum of several.

    Raises:
        CommandError: The servers, or an option, are not what is allowed.
    """
    urls = get_urls(args)
    if len(urls) == 2:
        raise CommandError(
            "2 URLs: give that of one server, or those of 3 or more for a quorum; 2 would bear the"
            " loss of none",
            ExitCode.USAGE,
        )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            if len(urls) == 1:
                client = LockClient.from_url(
                    urls[0], prefix=args.prefix, ttl=ttl, wait_timeout=wait_timeout
                )
            else:
                client = LockClient.quorum(
                    urls, prefix=args.prefix, ttl=ttl, wait_timeout=wait_timeout
                )
        except (TypeError, ValueError) as error:
            raise CommandError(str(error), ExitCode.USAGE) from None
    for warning in caught:
        log.warning("%s", warning.message)
    return client


def get_backend(locks: LockClient) -> SupportsDiagnostics:
    """The store of *locks*, which is not Redis."""
    return cast(SupportsDiagnostics, locks._get_runtime().backend)  # noqa: SLF001


def redact_url(url: str) -> str:
    """*url* for people: without user, password and options, whatever is wrong with it."""
    try:
        if not is_redis_url(url):
            return create_factory(url).address
        parts = urlsplit(url)
        port_suffix = f":{parts.port}" if parts.port is not None else ""
    except ValueError:  # Perhaps a password with a character that should have been escaped.
        return "an unreadable URL"
    path = parts.path.rpartition("@")[2]
    if parts.scheme == "unix":
        return f"unix://{path}"
    database = path if re.fullmatch(r"/\d+", path) else ""
    return f"{parts.scheme}://{parts.hostname or 'localhost'}{port_suffix}{database}"


def check_not_nested(name: str, holders: Iterable[str | None]) -> None:
    """Go on only if none of *holders*, who hold *name*, is an `aiodlock run` around this command.

    Only the server knows them, for names are of one server and prefix.

    Raises:
        CommandError: One is.
    """
    if not set(os.environ.get(HOLDERS_ENV_VAR, "").split()).isdisjoint(holders):
        raise CommandError(
            f"this command runs under the lock {name!r} already, by an `aiodlock run` around it,"
            " and would wait for its own end: take it in one place only",
            ExitCode.USAGE,
        )


def to_command_error(error: LockError, urls: Sequence[str]) -> CommandError:
    """The end of a command that *error* came out of, other than what it waits or works for."""
    if isinstance(error, WrongLockTypeError):
        return CommandError(f"{error}; `aiodlock show` says what it is", ExitCode.SOFTWARE)
    # Over a quorum the words name the nodes.
    location = "" if isinstance(error, QuorumError) else f"{', '.join(map(redact_url, urls))}: "
    if isinstance(error, ServerUnreachable):
        return CommandError(f"{location}{error}; `aiodlock doctor` says more", ExitCode.UNREACHABLE)
    if isinstance(error, NotAllowedError):
        return CommandError(f"{location}{error}; `aiodlock doctor` says more", ExitCode.NOT_ALLOWED)
    return CommandError(str(error), ExitCode.SOFTWARE)


def _split_urls(text: str) -> list[str]:
    return [url for url in _URL_SEPARATOR.split(text.strip(" \t\n,")) if url]


def _validate_url(url: str, source: str) -> None:
    from aiodlock._backends.redis import factory as connect

    try:
        (connect.create_server_client if is_redis_url(url) else create_factory)(url)
    except (RuntimeError, ValueError) as error:
        raise CommandError(f"{source}: {error}", ExitCode.USAGE) from None
