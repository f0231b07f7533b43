"""Which names are in use under a prefix.

The servers that an operator's command looks at: one, a cluster, or a quorum of several.
"""

from __future__ import annotations

import argparse
import asyncio
import fnmatch
import glob as shell
import re
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, cast

from redis import client as redis_client
from redis.asyncio import Redis, RedisCluster

from aiodlock import LockClient, LockError, QuorumError, ServerUnreachable
from aiodlock._backends import is_redis_url
from aiodlock._backends.redis.connection.protocol import decode_text, translate_error
from aiodlock._backends.redis.keys import build_keys
from aiodlock._core.backend import NoMajorityError, SupportsDiagnostics, TransientError
from aiodlock._core.validation import validate_name
from aiodlock.cli.admin.formatting import LockReport, PartitionAssignment, build_assignments
from aiodlock.cli.cluster import REQUEST_TIMEOUT_S, detect_cluster
from aiodlock.cli.options import build_client, get_backend, get_urls, redact_url, to_command_error


@dataclass(frozen=True, slots=True)
class AdminClient:
    """All servers that one command sees; `nodes` are those of Redis, by what people call them."""

    locks: LockClient
    prefix: str
    nodes: Mapping[str, Redis | RedisCluster]

    async def fetch_report(self, name: str) -> LockReport:
        """What stands under *name* now. One script call for each node.

        Raises:
            ServerUnreachable, NotAllowedError: The server, or too many nodes, do not tell.
        """
        backend = self.locks._get_runtime().backend  # noqa: SLF001
        # A silent node of a cluster may take half of it, when it is asked for the map.
        timeout = REQUEST_TIMEOUT_S if len(self.nodes) > 1 else 2 * REQUEST_TIMEOUT_S
        try:
            snapshot = await backend.inspect(name, timeout=timeout, include_waiters=True)
        except NoMajorityError as error:
            raise make_unreachable_error(
                name, dict(zip(self.nodes, error.nodes.values(), strict=True))
            ) from error
        except TransientError as error:
            raise error.to_public_error("no answer", name=name) from error
        votes = dict(zip(self.nodes, snapshot.votes.values(), strict=False))
        if self.nodes:
            key = build_keys(self.prefix, name).lock
        else:
            key = cast(SupportsDiagnostics, backend).key_for(name)
        return LockReport(name, key, snapshot._replace(votes=votes))


def make_unreachable_error(name: str, errors: Mapping[str, str]) -> ServerUnreachable:
    """The error where too few nodes tell; *errors* has what each said, "" if all is well."""
    if len(errors) == 1:
        return ServerUnreachable(f"no answer: {min(errors.values())}", name=name)
    nodes = {node: error or "answers" for node, error in errors.items()}
    details = "; ".join(f"{node}: {status}" for node, status in nodes.items())
    message = f"too few nodes of the quorum answer ({details})"
    return QuorumError(message, name=name, outcome="unreachable", nodes=nodes)


@asynccontextmanager
async def open_admin_client(args: argparse.Namespace) -> AsyncIterator[AdminClient]:
    """The servers that the options name, open for this block.

    Raises:
        Failure: They are not what is allowed; or, out of the block, what `LockError` says.
    """
    urls = get_urls(args)
    locks = build_client(args)
    try:
        async with AsyncExitStack() as stack:
            nodes: dict[str, Redis | RedisCluster] = {}
            for url in filter(is_redis_url, urls):
                # A URL's own options win over these.
                redis = Redis.from_url(
                    url, socket_timeout=REQUEST_TIMEOUT_S, socket_connect_timeout=REQUEST_TIMEOUT_S
                )
                nodes[redact_url(url)] = await stack.enter_async_context(redis)
            if len(urls) == 1 and (
                cluster := await stack.enter_async_context(detect_cluster(urls[0]))
            ):
                nodes = {redact_url(urls[0]): cluster}
                locks = LockClient(cluster, prefix=args.prefix)
            await stack.enter_async_context(locks)
            yield AdminClient(locks, args.prefix, nodes)
    except LockError as error:
        raise to_command_error(error, urls) from error


# Keys that one SCAN looks at: the server is ours for some 0.2 ms, and others come in between.
_SCAN_COUNT: Final = 1000
_INSPECT_CONCURRENCY: Final = 8  # Names that are asked about together.
_MAX_PARTITION_ITEMS: Final = 100_000  # Names of one share that are counted.
_WILDCARD_PATTERN: Final = re.compile(r"[*?\[]")


@dataclass(frozen=True, slots=True)
class LockListing:
    """The names in use, sorted.

    `is_complete`: there are no more; `unreachable` is what the servers say that could not be asked.
    """

    reports: tuple[LockReport, ...]
    is_complete: bool
    unreachable: dict[str, str]
    assignments: tuple[PartitionAssignment, ...] = ()


async def list_locks(admin: AdminClient, pattern: str, *, limit: int) -> LockListing:
    """The names under the prefix that match *pattern* and are held, or waited for.

    One SCAN for each 1000 keys that each server has, whatever they are; then one script call for
    each name and node. The same again for each share of which only a part was listed.

    Args:
        admin: The servers; what too few of them tell is an error.
        pattern: As a shell's: `*`, `?`, `[abc]`, `[!abc]`.
        limit: How many names at most; of more, those that were found first.

    Raises:
        ServerUnreachable, NotAllowedError: As `AdminClient.fetch_report`.
    """
    listing = await _fetch_listing(admin, pattern, limit)
    assignments: list[PartitionAssignment] = []
    for group in (report for report in listing.reports if report.is_partition_group):
        group_listing = listing
        # A pattern that fits the group, and ends with a star, fits all its names.
        if not (listing.is_complete and pattern.endswith("*")):
            group_listing = await _fetch_listing(
                admin, f"{shell.escape(group.name)}:*", _MAX_PARTITION_ITEMS
            )
        assignments += build_assignments(group, group_listing.reports)
    return replace(listing, assignments=tuple(assignments))


async def _fetch_listing(admin: AdminClient, pattern: str, limit: int) -> LockListing:
    found = set() if admin.nodes else await _list_backend_names(admin, pattern)
    unreachable: dict[str, str] = {}
    errors = dict.fromkeys(admin.nodes, "")
    for label, node in admin.nodes.items():
        server_errors = await _scan_node(label, node, admin.prefix, pattern, limit, found)
        unreachable |= {server: error for server, error in server_errors.items() if error}
        errors[label] = "; ".join(server_errors.values()) if all(server_errors.values()) else ""
        if 2 * sum(not error for error in errors.values()) <= len(errors):
            raise make_unreachable_error(pattern, errors)
    reports = await _fetch_reports(admin, sorted(found)[:limit])
    return LockListing(
        tuple(report for report in reports if not report.is_idle),
        is_complete=len(found) <= limit,
        unreachable=unreachable,
    )


def parse_lock_name(key: str, prefix: str) -> str | None:
    """The name whose lock, or queue, *key* is; None: another key."""
    lock_key = key.removesuffix(":queue")
    escaped = lock_key.removeprefix(prefix)[1:-1]
    name = re.sub("%(7B|7D|25)", lambda escape: chr(int(escape[1], 16)), escaped)
    try:
        # The way back decides: `{a}b}` and `{100%}` are keys of no name.
        return name if build_keys(prefix, validate_name(name)).lock == lock_key else None
    except ValueError:
        return None


def build_scan_pattern(prefix: str, pattern: str) -> str:
    """What SCAN is to match: the prefix, and the pattern as far as it has no sign of its own."""
    return (
        escape_glob(build_keys(prefix, _get_literal_prefix(pattern)).lock.removesuffix("}")) + "*"
    )


def escape_glob(text: str) -> str:
    """*text* as it stands, within a pattern of SCAN."""
    return re.sub(r"([*?\[\]\\^])", r"\\\1", text)


def _get_literal_prefix(pattern: str) -> str:
    return _WILDCARD_PATTERN.split(pattern, maxsplit=1)[0]


async def _list_backend_names(admin: AdminClient, pattern: str) -> set[str]:
    """The names of a store that lists them itself."""
    try:
        found = await get_backend(admin.locks).list_names(
            _get_literal_prefix(pattern), timeout=2 * REQUEST_TIMEOUT_S
        )
    except TransientError as error:
        raise error.to_public_error("no answer", name=pattern) from error
    return _filter_names(found, pattern)


async def _scan_node(
    label: str,
    node: Redis | RedisCluster,
    prefix: str,
    pattern: str,
    limit: int,
    found: set[str],
) -> dict[str, str]:
    """Add its names to *found*, until there are more than *limit*; by server, why it told nothing.

    Those that told theirs have "".
    """
    servers: dict[str, Any] = {label: node}
    if isinstance(node, RedisCluster):
        try:
            await node.initialize()
        except Exception as error:
            return {label: str(_to_transient_error(error))}
        servers = {primary.name: primary for primary in node.get_primaries()}
    errors = dict.fromkeys(servers, "")
    for server, redis in servers.items():
        try:
            await _scan_server(redis, prefix, pattern, limit, found)
        except Exception as error:
            errors[server] = str(_to_transient_error(error))
    return errors


async def _scan_server(redis: Any, prefix: str, pattern: str, limit: int, found: set[str]) -> None:
    glob, cursor = build_scan_pattern(prefix, pattern), 0
    # Bound: the cursor comes back to 0 when all keys were looked at.
    while len(found) <= limit:
        command = ("SCAN", cursor, "MATCH", glob, "COUNT", _SCAN_COUNT)
        reply = await redis.execute_command(*command, **{redis_client.NEVER_DECODE: True})
        found.update(
            _filter_names((parse_lock_name(decode_text(key), prefix) for key in reply[1]), pattern)
        )
        cursor = int(reply[0])
        if cursor == 0:
            return


def _to_transient_error(error: Exception) -> TransientError:
    """What *error* is to us; a refusal is raised."""
    translated = translate_error(error, "a lock")
    if isinstance(translated, TransientError):
        return translated
    raise translated from error


def _filter_names(names: Iterable[str | None], pattern: str) -> set[str]:
    pattern = pattern.replace("[^", "[!")  # As SCAN has it, and many a shell.
    return {name for name in names if name is not None and fnmatch.fnmatchcase(name, pattern)}


async def _fetch_reports(admin: AdminClient, names: list[str]) -> list[LockReport]:
    reports: list[LockReport] = []
    for offset in range(0, len(names), _INSPECT_CONCURRENCY):
        batch = (admin.fetch_report(name) for name in names[offset : offset + _INSPECT_CONCURRENCY])
        for report in await asyncio.gather(*batch, return_exceptions=True):
            if isinstance(report, BaseException):
                raise report
            reports.append(report)
    return reports
