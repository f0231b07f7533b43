"""What `ls` tells of shares: the members, what each has, who is moving."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, TypedDict

from aiodlock._recipes.partition.group import compute_quota, list_members_by_age
from aiodlock.cli.admin.formatting import LockReport, format_holder, shorten_holder
from aiodlock.cli.table import TableCell, format_table
from aiodlock.cli.terminal import escape_control_chars

_PARTITION_HEADER: Final = ("share", "member", "names", "moving")


class PartitionAssignment(TypedDict):
    """What one holder has of a share; `compute_quota` is how many of the held names it should have."""

    share: str
    holder: str
    is_member: bool
    quota: int
    names: list[str]


def build_assignments(
    group: LockReport, reports: Iterable[LockReport]
) -> list[PartitionAssignment]:
    """The members, the oldest first; then who is none, but holds names of *group* in *reports*."""
    members, item_prefix = (
        [format_holder(record) for record in list_members_by_age(group.snapshot)],
        f"{group.name}:",
    )
    items_by_holder: dict[str, list[str]] = {member: [] for member in members}
    for report in reports:
        if (
            report.name.startswith(item_prefix)
            and report.kind == "lock"
            and report.snapshot.holders
        ):
            holder = format_holder(report.snapshot.holders[0])
            items_by_holder.setdefault(holder, []).append(report.name.removeprefix(item_prefix))
    count, quotas = sum(map(len, items_by_holder.values())), dict.fromkeys(items_by_holder, 0)
    for rank, member in enumerate(members):  # One client may be several members.
        quotas[member] += compute_quota(count, len(members), rank)
    return [
        PartitionAssignment(
            share=group.name,
            holder=holder_id,
            is_member=holder_id in members,
            quota=quotas[holder_id],
            names=names,
        )
        for holder_id, names in items_by_holder.items()
    ]


def format_assignments(
    assignments: Sequence[PartitionAssignment], columns: int | None
) -> list[str]:
    """A line for each, and an empty one below; nothing where there is no share."""
    rows = [
        [
            TableCell(escape_control_chars(assignment["share"])),
            TableCell(shorten_holder(assignment["holder"])),
            TableCell(str(len(assignment["names"]))),
            TableCell(_describe_rebalance(assignment)),
        ]
        for assignment in assignments
    ]
    table_lines = format_table(
        _PARTITION_HEADER, rows, use_color=False, columns=columns, truncatable=(0, 1)
    )
    return [*table_lines, ""] if rows else []


def _describe_rebalance(assignment: PartitionAssignment) -> str:
    surplus = len(assignment["names"]) - assignment["quota"]
    if not assignment["is_member"]:
        return f"gives {surplus}: it has left, or is dead"
    return f"gives {surplus}" if surplus > 0 else f"takes {-surplus}" if surplus else "-"
