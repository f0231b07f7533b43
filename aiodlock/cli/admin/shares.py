"""What `ls` tells of shares: the members, what each has, who is moving."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, TypedDict

from aiodlock._recipes.partition.group import by_age, quota
from aiodlock.cli.admin.formatting import Look, holder_of, short_holder
from aiodlock.cli.table import Cell, table
from aiodlock.cli.terminal import harmless

_HEAD: Final = ("share", "member", "names", "moving")


class Part(TypedDict):
    """What one holder has of a share; `quota` is how many of the held names it should have."""

    share: str
    holder: str
    is_member: bool
    quota: int
    names: list[str]


def parts_of(group: Look, looks: Iterable[Look]) -> list[Part]:
    """The members, the oldest first; then who is none, but holds names of *group* in *looks*."""
    members, begin = [holder_of(each) for each in by_age(group.standing)], f"{group.name}:"
    held: dict[str, list[str]] = {member: [] for member in members}
    for look in looks:
        if look.name.startswith(begin) and look.kind == "lock" and look.standing.holders:
            holder = holder_of(look.standing.holders[0])
            held.setdefault(holder, []).append(look.name.removeprefix(begin))
    count, quotas = sum(map(len, held.values())), dict.fromkeys(held, 0)
    for place, member in enumerate(members):  # One client may be several members.
        quotas[member] += quota(count, len(members), place)
    return [
        Part(share=group.name, holder=who, is_member=who in members, quota=quotas[who], names=names)
        for who, names in held.items()
    ]


def table_of(parts: Sequence[Part], columns: int | None) -> list[str]:
    """A line for each, and an empty one below; nothing where there is no share."""
    rows = [
        [
            Cell(harmless(part["share"])),
            Cell(short_holder(part["holder"])),
            Cell(str(len(part["names"]))),
            Cell(_moving(part)),
        ]
        for part in parts
    ]
    told = table(_HEAD, rows, coloured=False, columns=columns, may_cut=(0, 1))
    return [*told, ""] if rows else []


def _moving(part: Part) -> str:
    more = len(part["names"]) - part["quota"]
    if not part["is_member"]:
        return f"gives {more}: it has left, or is dead"
    return f"gives {more}" if more > 0 else f"takes {-more}" if more else "-"
