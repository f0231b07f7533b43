"""What every command that talks to servers shares: which they are, what it says, how it ends.

A command's `run` may raise `Failure`, and any `LockError` by way of `failure_of`; `main` prints
the one as a line on stderr, with its exit code.
"""

from __future__ import annotations

import argparse
import enum
import logging
import os
import re
import sys
import warnings
from typing import TYPE_CHECKING, Final, cast
from urllib.parse import urlsplit

from aiodlock import LockClient, NameTakenError, NotAllowedError, QuorumError, ServerUnreachable
from aiodlock._backends import is_redis, opener_of
from aiodlock._core.backend import TellingStore

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aiodlock import LockError

log = logging.getLogger("aiodlock.cli")

_VARIABLE: Final = "AIODLOCK_URL"
HOLDERS: Final = "AIODLOCK_HOLDERS"
"""Says who holds for every `aiodlock run` around this command, with a space between."""
# A comma within a URL is none between two of them.
_BETWEEN_URLS: Final = re.compile(r"[\s,]+(?=[\w+]+://)|\s+")


class ExitCode(enum.IntEnum):
    """What our own endings are called in sysexits.h; 75 is what cron and mailers try again."""

    USAGE = 64
    UNREACHABLE = 69
    FAULT = 70
    MACHINE = 71
    LOST = 74
    CONFLICT = 75
    NOT_ALLOWED = 77
    NOT_EXECUTABLE = 126
    NOT_FOUND = 127


class Failure(Exception):
    """The command cannot go on: what to say, without a password, and how to exit."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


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
    loudness = group.add_mutually_exclusive_group()
    loudness.add_argument("-q", "--quiet", action="store_true", help="say nothing but errors")
    loudness.add_argument(
        "-v", "--verbose", action="store_true", help="say what is done, too; all of it on stderr"
    )


def seconds(text: str) -> float:
    """A number of seconds, at least 0."""
    value = float(text)
    if not 0 <= value <= 1e9:  # Refuses nan, too.
        raise argparse.ArgumentTypeError(f"must be seconds, at least 0; got {text!r}")
    return value


class _Words(logging.Formatter):
    """No tracebacks: what failed is not our code, but what people run or ask for."""

    def formatException(self, ei: object) -> str:  # noqa: N802 - its name in the library
        return ""


def speak(args: argparse.Namespace) -> None:
    """Let warnings come out on stderr; with `-v` news too, with `-q` errors only."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Words("aiodlock: %(message)s"))
    logger = logging.getLogger("aiodlock")
    logger.addHandler(handler)
    logger.setLevel(
        logging.INFO if args.verbose else logging.ERROR if args.quiet else logging.WARNING
    )


def urls_of(args: argparse.Namespace, *, example: str = "redis://localhost:6379/0") -> list[str]:
    """The servers that the options, or else the environment, name.

    Raises:
        Failure: There is none, or one that is no URL of a server.
    """
    urls: list[str] = args.url or _split(os.environ.get(_VARIABLE, ""))
    if not urls:
        # No default: on a machine that lost its variable a job would lock a server of its own.
        raise Failure(
            f"which server? Give --url {example}, or set AIODLOCK_URL",
            ExitCode.USAGE,
        )
    for url in urls:
        _check(url, "--url" if args.url else _VARIABLE)
    if len(urls) > 1 and not all(map(is_redis, urls)):
        raise Failure("several URLs are a quorum, which only Redis has: give one", ExitCode.USAGE)
    return urls


def client_of(
    args: argparse.Namespace, *, ttl: float = 30.0, wait_timeout: float | None = None
) -> LockClient:
    """A client on those servers: on one, or on a quorum of several.

    Raises:
        Failure: The servers, or an option, are not what is allowed.
    """
    urls = urls_of(args)
    if len(urls) == 2:
        raise Failure(
            "2 URLs: give that of one server, or those of 3 or more for a quorum; 2 would bear the"
            " loss of none",
            ExitCode.USAGE,
        )
    with warnings.catch_warnings(record=True) as heard:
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
            raise Failure(str(error), ExitCode.USAGE) from None
    for warning in heard:
        log.warning("%s", warning.message)
    return client


def telling(locks: LockClient) -> TellingStore:
    """The store of *locks*, which is not Redis."""
    return cast(TellingStore, locks._bound().store)  # noqa: SLF001


def shown(url: str) -> str:
    """*url* for people: without user, password and options, whatever is wrong with it."""
    try:
        if not is_redis(url):
            return opener_of(url).address
        parts = urlsplit(url)
        place = f":{parts.port}" if parts.port is not None else ""
    except ValueError:  # Perhaps a password with a character that should have been escaped.
        return "an unreadable URL"
    path = parts.path.rpartition("@")[2]
    if parts.scheme == "unix":
        return f"unix://{path}"
    database = path if re.fullmatch(r"/\d+", path) else ""
    return f"{parts.scheme}://{parts.hostname or 'localhost'}{place}{database}"


def check_not_around_us(name: str, holders: Iterable[str | None]) -> None:
    """Go on only if none of *holders*, who hold *name*, is an `aiodlock run` around this command.

    Only the server knows them, for names are of one server and prefix.

    Raises:
        Failure: One is.
    """
    if not set(os.environ.get(HOLDERS, "").split()).isdisjoint(holders):
        raise Failure(
            f"this command runs under the lock {name!r} already, by an `aiodlock run` around it,"
            " and would wait for its own end: take it in one place only",
            ExitCode.USAGE,
        )


def failure_of(error: LockError, urls: Sequence[str]) -> Failure:
    """The end of a command that *error* came out of, other than what it waits or works for."""
    if isinstance(error, NameTakenError):
        return Failure(f"{error}; `aiodlock show` says what it is", ExitCode.FAULT)
    # Over a quorum the words name the nodes.
    place = "" if isinstance(error, QuorumError) else f"{', '.join(map(shown, urls))}: "
    if isinstance(error, ServerUnreachable):
        return Failure(f"{place}{error}; `aiodlock doctor` says more", ExitCode.UNREACHABLE)
    if isinstance(error, NotAllowedError):
        return Failure(f"{place}{error}; `aiodlock doctor` says more", ExitCode.NOT_ALLOWED)
    return Failure(str(error), ExitCode.FAULT)


def _split(text: str) -> list[str]:
    return [url for url in _BETWEEN_URLS.split(text.strip(" \t\n,")) if url]


def _check(url: str, where: str) -> None:
    from aiodlock._backends.redis import connect

    try:
        (connect.of_server if is_redis(url) else opener_of)(url)
    except (RuntimeError, ValueError) as error:
        raise Failure(f"{where}: {error}", ExitCode.USAGE) from None
