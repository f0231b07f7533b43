"""What stands under a name: on one server, and on a majority of several."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from ..._core import tokens
from ..._core.backend import HolderRecord, LockSnapshot, NoMajorityError, WaiterRecord
from .connection.protocol import (
    LuaScript,
    SimpleScriptCall,
    decode_optional_text,
    decode_text,
    parse_pttl,
)
from .keys import LockKeys

INSPECT: Final = LuaScript("inspect")

_HEADER_LENGTH: Final = 6  # What stands in a reply before the holders.
_DEFAULT_WAITER_TTL_S: Final = (
    6.0  # A waiter without an entry counts as alive until a poll gives it one.
)


class InspectCall(SimpleScriptCall):
    """Who holds, and who waits; the waiters one by one if they are asked for."""

    def __init__(self, name: str, keys: LockKeys, *, include_waiters: bool = False) -> None:
        super().__init__(INSPECT, name, [*keys, keys.grants], str(int(include_waiters)))

    def is_valid_reply(self, reply: list[Any]) -> bool:
        # A refused acquire has as many items, but no text where the type of the key is.
        return len(reply) >= _HEADER_LENGTH and len(reply) % 3 == 0 and type(reply[2]) is bytes

    def parse_reply(self, reply: list[Any]) -> LockSnapshot:
        now_us, raw_fence, foreign_type, holder_count, waiters, listed_holders, *rest = reply
        items = iter(rest)
        triples = list(zip(items, items, items, strict=True))
        fence = decode_optional_text(raw_fence) or ""
        return LockSnapshot(
            holders=tuple(_parse_holder(now_us, *triple) for triple in triples[:listed_holders]),
            holder_count=holder_count,
            queue=tuple(_parse_waiter(now_us, *triple) for triple in triples[listed_holders:]),
            waiters=waiters,
            last_fencing_token=int(fence) if fence.isascii() and fence.isdecimal() else None,
            foreign_type=decode_text(foreign_type) or None,
        )


def _parse_holder(now_us: int, value: bytes, remaining_ms: int, is_downgraded: int) -> HolderRecord:
    return HolderRecord.from_value(
        decode_text(value), parse_pttl(remaining_ms), now_us, is_downgraded=bool(is_downgraded)
    )


def _parse_waiter(
    now_us: int, token: bytes, enqueued_us: int, expires_at_ms: bytes | None
) -> WaiterRecord:
    alive_for = (
        _DEFAULT_WAITER_TTL_S
        if expires_at_ms is None
        else float(expires_at_ms) / 1e3 - now_us / 1e6
    )
    return WaiterRecord(decode_text(token), max(0.0, (now_us - enqueued_us) / 1e6), alive_for)


def merge_snapshots(
    votes: Mapping[str, LockSnapshot | Exception], *, fencing: bool
) -> LockSnapshot:
    """What a majority of nodes has, by what each of them says."""
    snapshots = [vote for vote in votes.values() if isinstance(vote, LockSnapshot)]
    majority, failed_count = len(votes) // 2 + 1, len(votes) - len(snapshots)
    records_by_owner: dict[str, list[HolderRecord]] = {}
    for record in (record for snapshot in snapshots for record in snapshot.holders):
        records_by_owner.setdefault(record.owner_token, []).append(record)
    holders = [
        _merge_holder_records(records, majority, fencing=fencing)
        for records in records_by_owner.values()
        if len(records) >= majority
    ]
    foreign_types = [snapshot.foreign_type for snapshot in snapshots if snapshot.foreign_type]
    max_votes = max([len(foreign_types), *map(len, records_by_owner.values())])
    return LockSnapshot(
        holders=tuple(sorted(holders, key=_ttl_sort_key)),
        holder_count=len(holders),
        last_fencing_token=max(
            (vote_snapshot.last_fencing_token or 0 for vote_snapshot in snapshots), default=0
        )
        or None,
        foreign_type=foreign_types[0] if len(foreign_types) >= majority else None,
        votes=votes,
        undecided=NoMajorityError(
            "undecided", {node: describe_vote(vote) for node, vote in votes.items()}
        )
        if max_votes < majority <= max_votes + failed_count
        else None,
    )


def _merge_holder_records(
    records: list[HolderRecord], majority: int, *, fencing: bool
) -> HolderRecord:
    """One holder: the majority is over when so many have run out that too few are left."""
    # A node that was just healed may still have a number of its own.
    fencing_token, node_count = Counter(record.fencing_token for record in records).most_common(1)[
        0
    ]
    deciding_record = sorted(records, key=_ttl_sort_key, reverse=True)[majority - 1]
    is_reader = any(record.access == "reading" for record in records)
    return next(record for record in records if record.fencing_token == fencing_token)._replace(
        ttl_left=deciding_record.ttl_left,
        fencing_token=fencing_token if fencing and node_count >= majority else None,
        access="reading" if is_reader else deciding_record.access,
    )


def _ttl_sort_key(record: HolderRecord) -> float:
    """For how long; a key without a TTL stands for ever."""
    return math.inf if record.ttl_left is None else record.ttl_left


def describe_vote(vote: LockSnapshot | Exception) -> str:
    """The vote of a node, in words for people."""
    if isinstance(vote, Exception):
        return str(vote)
    if vote.foreign_type:
        return "a key that is not a lock"
    if not vote.holders:
        return "nothing stands there"
    suffix = f" and {vote.holder_count - 1} more" if vote.holder_count > 1 else ""
    return f"{tokens.describe_holder(vote.holders[0].value)}{suffix} holds it"
