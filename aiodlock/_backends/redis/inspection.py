"""What stands under a name: on one server, and on a majority of several."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from ..._core import tokens as names
from ..._core.backend import Holding, NoMajority, Queued, Standing
from .connection.protocol import Script, SimpleCall, maybe_text, seconds_left, text
from .keys import Keys

INSPECT: Final = Script("inspect")

_HEAD: Final = 6  # What stands in a reply before the holders.
_ALIVE_S: Final = 6.0  # A waiter without an entry counts as alive until a poll gives it one.


class Inspect(SimpleCall):
    """Who holds, and who waits; the waiters one by one if they are asked for."""

    def __init__(self, name: str, keys: Keys, *, tells_queue: bool = False) -> None:
        super().__init__(INSPECT, name, [*keys, keys.grants], str(int(tells_queue)))

    def fits(self, reply: list[Any]) -> bool:
        # A refused acquire has as many items, but no text where the type of the key is.
        return len(reply) >= _HEAD and len(reply) % 3 == 0 and type(reply[2]) is bytes

    def answer(self, reply: list[Any]) -> Standing:
        now_us, last, other, inside, waiters, told, *rest = reply
        items = iter(rest)
        threes = list(zip(items, items, items, strict=True))
        fence = maybe_text(last) or ""
        return Standing(
            holders=tuple(_holding(now_us, *three) for three in threes[:told]),
            inside=inside,
            queue=tuple(_queued(now_us, *three) for three in threes[told:]),
            waiters=waiters,
            last_fencing_token=int(fence) if fence.isascii() and fence.isdecimal() else None,
            not_a_lock=text(other) or None,
        )


def _holding(now_us: int, value: bytes, left_ms: int, reads_only: int) -> Holding:
    return Holding.of(text(value), seconds_left(left_ms), now_us, reads_only=bool(reads_only))


def _queued(now_us: int, token: bytes, came_us: int, until_ms: bytes | None) -> Queued:
    alive_for = _ALIVE_S if until_ms is None else float(until_ms) / 1e3 - now_us / 1e6
    return Queued(text(token), max(0.0, (now_us - came_us) / 1e6), alive_for)


def agreed(votes: Mapping[str, Standing | Exception], *, fencing: bool) -> Standing:
    """What a majority of nodes has, by what each of them says."""
    known = [vote for vote in votes.values() if isinstance(vote, Standing)]
    majority, silent = len(votes) // 2 + 1, len(votes) - len(known)
    found: dict[str, list[Holding]] = {}
    for holding in (holding for standing in known for holding in standing.holders):
        found.setdefault(holding.owner, []).append(holding)
    holders = [
        _agreed(theirs, majority, fencing=fencing)
        for theirs in found.values()
        if len(theirs) >= majority
    ]
    others = [standing.not_a_lock for standing in known if standing.not_a_lock]
    most = max([len(others), *map(len, found.values())])
    return Standing(
        holders=tuple(sorted(holders, key=_life)),
        inside=len(holders),
        last_fencing_token=max((each.last_fencing_token or 0 for each in known), default=0) or None,
        not_a_lock=others[0] if len(others) >= majority else None,
        votes=votes,
        undecided=NoMajority("undecided", {node: said(vote) for node, vote in votes.items()})
        if most < majority <= most + silent
        else None,
    )


def _agreed(theirs: list[Holding], majority: int, *, fencing: bool) -> Holding:
    """One holder: the majority is over when so many have run out that too few are left."""
    # A node that was just healed may still have a number of its own.
    number, nodes = Counter(holding.fencing_token for holding in theirs).most_common(1)[0]
    last = sorted(theirs, key=_life, reverse=True)[majority - 1]
    reads = any(holding.access == "reading" for holding in theirs)
    return next(holding for holding in theirs if holding.fencing_token == number)._replace(
        ttl_left=last.ttl_left,
        fencing_token=number if fencing and nodes >= majority else None,
        access="reading" if reads else last.access,
    )


def _life(holding: Holding) -> float:
    """For how long; a key without a TTL stands for ever."""
    return math.inf if holding.ttl_left is None else holding.ttl_left


def said(vote: Standing | Exception) -> str:
    """The vote of a node, in words for people."""
    if isinstance(vote, Exception):
        return str(vote)
    if vote.not_a_lock:
        return "a key that is not a lock"
    if not vote.holders:
        return "nothing stands there"
    more = f" and {vote.inside - 1} more" if vote.inside > 1 else ""
    return f"{names.holder(vote.holders[0].value)}{more} holds it"
