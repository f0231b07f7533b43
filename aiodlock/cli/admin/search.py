"""Which names are in use under a prefix."""

from __future__ import annotations

import asyncio
import fnmatch
import glob as shell
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from redis import client as redis_client
from redis.asyncio import Redis, RedisCluster

from aiodlock._backends.redis.connection.protocol import text, trouble
from aiodlock._backends.redis.keys import keys_of
from aiodlock._core import tokens as names
from aiodlock._core.backend import NoAnswer
from aiodlock.cli.admin.formatting import Look
from aiodlock.cli.admin.queries import Site, untold
from aiodlock.cli.admin.shares import Part, parts_of
from aiodlock.cli.cluster import REQUEST_S
from aiodlock.cli.options import telling

# Keys that one SCAN looks at: the server is ours for some 0.2 ms, and others come in between.
_COUNT: Final = 1000
_AT_ONCE: Final = 8  # Names that are asked about together.
_SHARE_MOST: Final = 100_000  # Names of one share that are counted.
_MAGIC: Final = re.compile(r"[*?\[]")


@dataclass(frozen=True, slots=True)
class Listing:
    """The names in use, sorted.

    `is_complete`: there are no more; `silent` is what the servers say that could not be asked.
    """

    looks: tuple[Look, ...]
    is_complete: bool
    silent: dict[str, str]
    shares: tuple[Part, ...] = ()


async def listing_of(site: Site, pattern: str, *, limit: int) -> Listing:
    """The names under the prefix that match *pattern* and are held, or waited for.

    One SCAN for each 1000 keys that each server has, whatever they are; then one script call for
    each name and node. The same again for each share of which only a part was listed.

    Args:
        site: The servers; what too few of them tell is an error.
        pattern: As a shell's: `*`, `?`, `[abc]`, `[!abc]`.
        limit: How many names at most; of more, those that were found first.

    Raises:
        ServerUnreachable, NotAllowedError: As `Site.look`.
    """
    listing = await _listed(site, pattern, limit)
    parts: list[Part] = []
    for group in (look for look in listing.looks if look.is_share):
        whole = listing
        # A pattern that fits the group, and ends with a star, fits all its names.
        if not (listing.is_complete and pattern.endswith("*")):
            whole = await _listed(site, f"{shell.escape(group.name)}:*", _SHARE_MOST)
        parts += parts_of(group, whole.looks)
    return replace(listing, shares=tuple(parts))


async def _listed(site: Site, pattern: str, limit: int) -> Listing:
    found = set() if site.nodes else await _told(site, pattern)
    silent: dict[str, str] = {}
    troubles = dict.fromkeys(site.nodes, "")
    for label, node in site.nodes.items():
        told = await _search(label, node, site.prefix, pattern, limit, found)
        silent |= {server: trouble for server, trouble in told.items() if trouble}
        troubles[label] = "; ".join(told.values()) if all(told.values()) else ""
        if 2 * sum(not trouble for trouble in troubles.values()) <= len(troubles):
            raise untold(pattern, troubles)
    looks = await _looked_at(site, sorted(found)[:limit])
    return Listing(
        tuple(look for look in looks if not look.is_idle),
        is_complete=len(found) <= limit,
        silent=silent,
    )


def name_of(key: str, prefix: str) -> str | None:
    """The name whose lock, or queue, *key* is; None: another key."""
    lock = key.removesuffix(":queue")
    inner = lock.removeprefix(prefix)[1:-1]
    name = re.sub("%(7B|7D|25)", lambda found: chr(int(found[1], 16)), inner)
    try:
        # The way back decides: `{a}b}` and `{100%}` are keys of no name.
        return name if keys_of(prefix, names.checked_name(name)).lock == lock else None
    except ValueError:
        return None


def glob_of(prefix: str, pattern: str) -> str:
    """What SCAN is to match: the prefix, and the pattern as far as it has no sign of its own."""
    return literal(keys_of(prefix, _begin_of(pattern)).lock.removesuffix("}")) + "*"


def literal(text: str) -> str:
    """*text* as it stands, within a pattern of SCAN."""
    return re.sub(r"([*?\[\]\\^])", r"\\\1", text)


def _begin_of(pattern: str) -> str:
    return _MAGIC.split(pattern, maxsplit=1)[0]


async def _told(site: Site, pattern: str) -> set[str]:
    """The names of a store that lists them itself."""
    try:
        found = await telling(site.locks).names(_begin_of(pattern), within=2 * REQUEST_S)
    except NoAnswer as error:
        raise error.unreachable("no answer", name=pattern) from error
    return _matching(found, pattern)


async def _search(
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
            return {label: str(_trouble(error))}
        servers = {primary.name: primary for primary in node.get_primaries()}
    troubles = dict.fromkeys(servers, "")
    for server, redis in servers.items():
        try:
            await _find(redis, prefix, pattern, limit, found)
        except Exception as error:
            troubles[server] = str(_trouble(error))
    return troubles


async def _find(redis: Any, prefix: str, pattern: str, limit: int, found: set[str]) -> None:
    glob, cursor = glob_of(prefix, pattern), 0
    # Bound: the cursor comes back to 0 when all keys were looked at.
    while len(found) <= limit:
        command = ("SCAN", cursor, "MATCH", glob, "COUNT", _COUNT)
        reply = await redis.execute_command(*command, **{redis_client.NEVER_DECODE: True})
        found.update(_matching((name_of(text(key), prefix) for key in reply[1]), pattern))
        cursor = int(reply[0])
        if cursor == 0:
            return


def _trouble(error: Exception) -> NoAnswer:
    """What *error* is to us; a refusal is raised."""
    found = trouble(error, "a lock")
    if isinstance(found, NoAnswer):
        return found
    raise found from error


def _matching(names: Iterable[str | None], pattern: str) -> set[str]:
    pattern = pattern.replace("[^", "[!")  # As SCAN has it, and many a shell.
    return {name for name in names if name is not None and fnmatch.fnmatchcase(name, pattern)}


async def _looked_at(site: Site, names: list[str]) -> list[Look]:
    looks: list[Look] = []
    for first in range(0, len(names), _AT_ONCE):
        together = (site.look(name) for name in names[first : first + _AT_ONCE])
        for look in await asyncio.gather(*together, return_exceptions=True):
            if isinstance(look, BaseException):
                raise look
            looks.append(look)
    return looks
