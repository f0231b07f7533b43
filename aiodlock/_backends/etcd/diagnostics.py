"""What people ask: what stands under a name, which names there are, what endangers a lock."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote

from ..._core.backend import Holding, NoAnswer, Queued, Standing
from ..._core.errors import NotAllowedError
from ..._core.tokens import read_value
from ..resolver import Address, probe_servers
from .connection import OUT_OF_RANGE, Gateway, revision_of
from .keys import OLDEST_FIRST, decoded, encoded, entries, path_of, under
from .lease_pool import Lives, whole
from .versions import has_known_bugs, parse_version

_TOLD_MAX: Final = 20  # Of the waiters; each costs a request.
_PAGE: Final = 1000
_NEARLY_FULL: Final = 0.8


async def standing(etcd: Gateway, lives: Lives, path: str, *, tells_queue: bool) -> Standing:
    """What stands under the name with that *path*."""
    limit = 1 + _TOLD_MAX * tells_queue
    said = await etcd.ask("kv/range", {**under(f"{path}/"), **OLDEST_FIRST, "limit": limit})
    if not (found := entries(said)):
        return Standing()
    first, *rest = found
    fencing_token = first.revision if read_value(first.value) else None
    holding = Holding(first.value, await lives.left(first.life_id), fencing_token, None)
    queue = [Queued(one.token, one.waited, await lives.left(one.life_id) or 0.0) for one in rest]
    return Standing((holding,), 1, tuple(queue), int(said["count"]) - 1, fencing_token)


async def names(etcd: Gateway, prefix: str, begin: str) -> set[str]:
    """Those that begin so, and have a key."""
    page = {**under(path_of(prefix, begin)), "keys_only": True, "limit": _PAGE}
    found: set[str] = set()
    while True:
        said = await etcd.ask("kv/range", page)
        keys = [decoded(entry.key) for entry in entries(said)]
        paths = (key.removeprefix(prefix).split("/") for key in keys)
        found.update(unquote(path[0]) for path in paths if path[0] and len(path) == 2)
        if not said.get("more"):
            return found
        page["key"] = encoded(keys[-1] + "\0")


class Member(NamedTuple):
    """What one tells the doctor; "" or 0 where it does not. `size` and `quota` are in bytes."""

    cluster_id: str
    voters: int
    version: str
    size: float
    quota: float
    has_alarm: bool
    revision: int
    is_compacted: bool


async def examine(
    etcd: Gateway, prefix: str, *, ttl: float, within: float
) -> list[tuple[str, str]]:
    """Ask each member of the URL by itself."""
    told = await probe_servers(
        etcd.url.endpoints, lambda address: _member(etcd, address, prefix, within), within / 3
    )
    away = [str(error) for error in told if isinstance(error, NoAnswer)]
    if not (members := [member for member in told if isinstance(member, Member)]):
        raise NoAnswer("; ".join(away))
    return findings(members, away, ttl=ttl)


def findings(
    members: Sequence[Member], away: Sequence[str], *, ttl: float
) -> list[tuple[str, str]]:
    """Out of what *members* told, and why others did not."""
    return [*_of_servers(members, ttl), *_of_space(members), *_of_failover(members, away)]


async def _member(cluster: Gateway, address: Address, prefix: str, within: float) -> Member:
    etcd = cluster.only(address, within / 3)
    key = {"key": under(prefix)["key"], "count_only": True}
    voters, alarms = 0, []
    try:
        async with asyncio.timeout(within):
            now = await etcd.ask("kv/range", key)
            first = await etcd.ask("kv/range", {**key, "revision": 1}, bearing=OUT_OF_RANGE)
            version, metrics = await etcd.page("/version"), await etcd.page("/metrics")
            with contextlib.suppress(NotAllowedError):  # Some versions tell only root.
                listed = (await etcd.ask("cluster/member/list", {}))["members"]
                voters = sum(not member.get("isLearner") for member in listed)
                # Not by the list of alarms: asking for that can harm old versions (etcd#14419).
                alarms = (await etcd.ask("maintenance/status", {})).get("errors", [])
    except TimeoutError:
        raise NoAnswer(f"{address}: no answer within {within:g} s") from None
    finally:
        await etcd.aclose()
    gauges = dict(re.findall(r"^etcd_(\w+_bytes) ([\d.e+]+)$", metrics, re.MULTILINE))
    return Member(
        cluster_id=now["header"].get("cluster_id", ""),
        voters=voters,
        version=parse_version(version),
        size=float(gauges.get("mvcc_db_total_size_in_bytes", 0)),
        quota=float(gauges.get("server_quota_backend_bytes", 0)),
        has_alarm=any("NOSPACE" in alarm for alarm in alarms),
        revision=revision_of(now),
        is_compacted=not first,
    )


def _of_servers(members: Sequence[Member], ttl: float) -> Iterator[tuple[str, str]]:
    for version in sorted({member.version for member in members}):
        if not version:
            yield "could-not-see", "the version: /version does not tell"
            continue
        yield "etcd-old-version" if has_known_bugs(version) else "server", f"etcd {version}"
    if whole(ttl) != ttl:
        yield "etcd-whole-seconds", f"a ttl of {ttl:g} s is {whole(ttl)} s for etcd"


def _of_space(members: Sequence[Member]) -> Iterator[tuple[str, str]]:
    fullest = max(members, key=lambda member: member.quota and member.size / member.quota)
    if any(member.has_alarm for member in members):
        yield "etcd-quota-full", "the alarm NOSPACE is on"
    elif not fullest.quota:
        yield "could-not-see", "the quota: /metrics does not tell"
    else:
        used = f"{fullest.size / 2**20:.1f} MiB of a quota of {fullest.quota / 2**20:.1f} MiB"
        yield "etcd-quota-near" if fullest.size >= _NEARLY_FULL * fullest.quota else "memory", used
    if not fullest.is_compacted:
        yield "etcd-no-compaction", f"never compacted, up to revision {fullest.revision}"


def _of_failover(members: Sequence[Member], away: Sequence[str]) -> Iterator[tuple[str, str]]:
    voters = members[0].voters
    yield from (("etcd-member-away", words) for words in away)
    if (clusters := len({member.cluster_id for member in members})) > 1:
        yield "etcd-several-clusters", f"the URL names members of {clusters} clusters"
    elif not voters:
        yield "could-not-see", "members and alarms: this user may not ask"
    elif voters < 3:
        yield "etcd-few-members", f"members that vote: {voters}"
    elif len(members) + len(away) == 1:
        yield "etcd-one-address", f"the URL names 1 of {voters} members"
    elif not away:
        yield "failover", f"{voters} members: a lock outlives the loss of {(voters - 1) // 2}"
