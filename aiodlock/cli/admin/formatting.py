"""What stands under a name, told to people line by line, to programs as JSON."""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import dataclass
from typing import Any, Final

from aiodlock._core import tokens as names
from aiodlock._core.backend import Holding, Standing
from aiodlock._core.ticket import is_ticket
from aiodlock._core.tokens import Access
from aiodlock._recipes.partition.group import is_member
from aiodlock.cli.options import ExitCode, Failure
from aiodlock.cli.table import Cell, table
from aiodlock.cli.terminal import harmless, span

HEAD: Final = ("name", "held as", "holder", "ttl", "queue", "wait", "fencing token")
MAY_CUT: Final = (HEAD.index("name"), HEAD.index("holder"))
"""Where there is little room: a part of a number would be another one."""
# Of the 32 digits of a client id: enough to tell clients apart, and to find one in a log.
_DIGITS: Final = 8
_UNKNOWN: Final = "unknown type"  # what the script says
_KINDS: Final[dict[Access | None, str]] = {
    None: "lock",
    "reading": "readers",
    "writing": "writer",
    "permit": "semaphore",
}


@dataclass(frozen=True, slots=True)
class Look:
    """What stands under *name*, whose lock has the key *key*."""

    name: str
    key: str
    standing: Standing

    @property
    def is_free(self) -> bool:
        """Whether who asks now gets it: nobody holds, nobody alive waits."""
        standing = self.standing
        is_taken = standing.holders or standing.not_a_lock or standing.undecided
        return not (is_taken or standing.guard_pids) and self.longest_wait is None

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to tell, of any node."""
        votes = (vote for vote in self.standing.votes.values() if isinstance(vote, Standing))
        return not any(
            each.holders or each.not_a_lock or each.waiters or each.guard_pids
            for each in (self.standing, *votes)
        )

    @property
    def is_share(self) -> bool:
        """Whether it is the name of a group, held by its members."""
        return any(map(is_member, self.standing.holders))

    @property
    def longest_wait(self) -> float | None:
        """Seconds, of the first who is alive."""
        return next((each.waited for each in self.standing.queue if each.alive_for > 0), None)

    @property
    def permits(self) -> int | None:
        """How many may hold, as far as those who do, or else those who wait, allow."""
        tokens = [holding.owner for holding in self.standing.holders]
        tokens = tokens or [waiter.token for waiter in self.standing.queue]
        limits = [names.limit_of(each) for each in tokens if names.access_of(each) == "permit"]
        return int(min(limits)) if limits else None

    @property
    def kind(self) -> str:
        """What the name is locked as, in a word or two; "free" where nobody holds it, or waits."""
        if self.standing.not_a_lock:
            return "not a lock"
        for first in self.standing.holders:
            if names.read_value(first.value) is None:
                return "foreign"
            if is_ticket(first.value):
                return "ticket"
            return "kept" if _is_kept(first) else _KINDS[first.access]
        if self.standing.guard_pids:
            return "guarded"
        for waiter in self.standing.queue:
            return _KINDS[names.access_of(waiter.token)]
        return "free"


def say(args: argparse.Namespace, text: str) -> None:
    """News on stderr, unless `-q` forbids them."""
    if not args.quiet:
        print(f"aiodlock: {text}", file=sys.stderr, flush=True)


def print_json(value: dict[str, Any], *, indent: int | None = 2) -> None:
    """*value* on stdout, in one document."""
    # ASCII: a name may have a lone surrogate, which no stream can write.
    print(json.dumps(value, indent=indent), flush=True)


def check_name(name: str) -> None:
    """Go on only if *name* may be locked.

    Raises:
        Failure: It may not.
    """
    try:
        names.checked_name(name)
    except ValueError as error:
        raise Failure(str(error), ExitCode.USAGE) from None


def check_is_lock(look: Look) -> None:
    """Go on only if no key of another type is in the place of the lock.

    Raises:
        Failure: One is.
    """
    if look.standing.not_a_lock:
        raise Failure(
            f"the key {harmless(look.key)} is no lock but {something(look.standing.not_a_lock)}:"
            " whose it is, only its writer knows; delete it with DEL if it is in the way",
            ExitCode.FAULT,
        )


def row(look: Look) -> list[Cell]:
    """One line of `ls`."""
    first = next(iter(look.standing.holders), None)
    wait = look.longest_wait
    cells = (
        harmless(look.name),
        held_as(look),
        _holders(look),
        _ttl(first) if first else "-",
        str(look.standing.waiters),
        "-" if wait is None else span(wait),
        str(first.fencing_token or "-") if first else "-",
    )
    return [Cell(cell) for cell in cells]


def held_as(look: Look) -> str:
    """The kind, with how many hold."""
    inside = look.standing.inside
    if look.kind == "readers" and look.standing.holders:
        return f"{inside} {'member' if look.is_share else 'reader'}" + "s" * (inside > 1)
    if look.kind == "semaphore":
        return f"{inside} of {look.permits} permits"
    return look.kind


def lines(look: Look, *, waiters: int | None = None) -> list[str]:
    """All of it, for `show` and for `break`, with so many of the waiters."""
    standing = look.standing
    is_held = standing.holders or standing.not_a_lock or standing.guard_pids
    facts = [("name", harmless(look.name)), ("key", harmless(look.key))]
    facts.append(("held as", held_as(look) if is_held else _free(look)))
    if standing.not_a_lock:
        facts.append(("what it is", f"a key of another type ({something(standing.not_a_lock)})"))
    for holding in standing.holders:
        facts += _of_holding(holding)
    if standing.inside > len(standing.holders):
        facts.append(("", f"and {standing.inside - len(standing.holders)} more holders"))
    facts += [("guarded by", _describe_guard(pid)) for pid in standing.guard_pids]
    if not standing.holders and standing.last_fencing_token:
        facts.append(("last fencing token", str(standing.last_fencing_token)))
    facts.append(("waiters", str(standing.waiters)))
    told = [f"{what:18}  {said}".rstrip() for what, said in facts]
    return told + _queue(standing, waiters) + _nodes(standing)


def something(type_: str) -> str:
    """A key of that type, or of one that the server did not tell."""
    return f"something of {type_}" if type_ == _UNKNOWN else f"a {harmless(type_)}"


def in_words(look: Look) -> str:
    """Who keeps it from being free, in one line."""
    standing = look.standing
    if standing.not_a_lock:
        return f"its key is no lock but {something(standing.not_a_lock)}"
    if standing.holders:
        first = standing.holders[0]
        ttl = "without a ttl" if first.ttl_left is None else f"ttl left {span(first.ttl_left)}"
        who = harmless(holder_of(first)) + _and_more(standing)
        return f"held by {who}, {ttl}, waiters: {standing.waiters}"
    if standing.guard_pids:
        return f"guarded by {_describe_guard(standing.guard_pids[0])}"
    if standing.undecided:
        return "the nodes that answer do not tell who holds it"
    return "free" if look.is_free else f"free, but waited for, waiters: {standing.waiters}"


def _describe_guard(pid: int) -> str:
    return f"an open transaction; to roll it back, run SELECT pg_terminate_backend({pid})"


def as_json(look: Look) -> dict[str, Any]:
    """What `ls --json` says about one name."""
    standing = look.standing
    first = _holding_as_json(standing.holders[0]) if standing.holders else {}
    return {
        "name": look.name,
        "key": look.key,
        "kind": look.kind,
        "held": None if standing.undecided else bool(standing.holders),
        "holder": first.get("holder"),
        "ttl_left": first.get("ttl_left"),
        "fencing_token": first.get("fencing_token"),
        "holders": [_holding_as_json(holding) for holding in standing.holders],
        "inside": standing.inside,
        "permits": look.permits,
        "waiters": standing.waiters,
        "longest_wait": look.longest_wait,
        "last_fencing_token": standing.last_fencing_token,
        "not_a_lock": standing.not_a_lock,
        "guard_pids": standing.guard_pids,
    }


def all_as_json(look: Look) -> dict[str, Any]:
    """What `show --json` says: the queue and the nodes, too."""
    queue = [
        {"holder": _waiter(each.token), "waited": each.waited, "alive_for": each.alive_for}
        for each in look.standing.queue
    ]
    nodes = [
        {
            "node": node,
            "trouble": str(vote) if isinstance(vote, Exception) else None,
            "holders": []
            if isinstance(vote, Exception)
            else [_holding_as_json(holding) for holding in vote.holders],
        }
        for node, vote in look.standing.votes.items()
    ]
    return as_json(look) | {"queue": queue, "nodes": nodes}


def holder_of(holding: Holding) -> str:
    """Who holds, as shown to people."""
    if names.read_value(holding.value):
        return names.holder_in(holding.owner)
    # What another library wrote proves its ownership, too: the beginning is enough to know it.
    length = len(holding.value.encode(errors="surrogateescape"))
    return f"{holding.value[:8]}... ({length} bytes)" if length > 8 else holding.value


def _is_kept(holding: Holding) -> bool:
    """Whether it was released, but stays taken until its time is over."""
    return holding.owner == names.retired(holding.owner)


def _waiter(token: str) -> str:
    read = names.read_value(names.value_of(token, 0))
    return read.holder if read else "(unknown)"


def _holders(look: Look) -> str:
    if look.standing.not_a_lock:
        return something(look.standing.not_a_lock)
    if not look.standing.holders:
        return "unknown" if look.standing.undecided else "nobody" + _minority(look.standing)
    return _short(look.standing)


def _short(standing: Standing) -> str:
    """Who holds, where there is little room."""
    return short_holder(holder_of(standing.holders[0])) + _and_more(standing)


def short_holder(holder: str) -> str:
    """With the first digits of its client id."""
    label, colon, client_id = holder.partition(":")
    return harmless(f"{label}{colon}{client_id[:_DIGITS]}")


def _and_more(standing: Standing) -> str:
    return f" and {standing.inside - 1} more" if standing.inside > 1 else ""


def _free(look: Look) -> str:
    if look.standing.undecided:
        return "not known: nodes that do not answer may have it"
    if look.is_free:
        return "nothing: it is free" + _minority(look.standing)
    return f"nothing: it goes to the first waiter ({look.kind})"


def _minority(standing: Standing) -> str:
    votes = standing.votes.values()
    has = sum(isinstance(vote, Standing) and bool(vote.holders) for vote in votes)
    return f" (a minority of nodes has something: {has} of {len(votes)})" if has else ""


def _of_holding(holding: Holding) -> list[tuple[str, str]]:
    ago = f" (granted {span(holding.held_for)} ago)" if holding.held_for is not None else ""
    doing = f", {holding.access}" if holding.access in ("reading", "writing") else ""
    kept = ", who has released it; it is kept until the next run" if _is_kept(holding) else ""
    if is_ticket(holding.value):
        kept = ", who has handed it over; its ticket waits to be adopted"
    return [
        ("holder", harmless(holder_of(holding)) + doing + kept),
        ("  ttl left", _ttl(holding) + (": no end of its own" if holding.ttl_left is None else "")),
        ("  fencing token", f"{holding.fencing_token or 'none'}{ago}"),
    ]


def _ttl(holding: Holding) -> str:
    return "none" if holding.ttl_left is None else span(holding.ttl_left)


def _queue(standing: Standing, most: int | None) -> list[str]:
    if not standing.queue:
        return []
    rows = []
    for place, each in enumerate(standing.queue[:most], 1):
        access = names.access_of(each.token)
        who = harmless(_waiter(each.token)) + (f", {access}" if access else "")
        cells = (str(place), who, span(each.waited), _life(each.alive_for))
        rows.append([Cell(cell) for cell in cells])
    told = ["", *table(("place", "waiter", "has waited", "sign of life"), rows, coloured=False)]
    more = standing.waiters - len(rows)
    return told + ([f"and {more} more"] if more > 0 else [])


def _life(alive_for: float) -> str:
    if alive_for > 0:
        return f"alive, the next one is due within {span(alive_for)}"
    return f"overdue by {span(-alive_for)}: its turn will be skipped"


def _nodes(standing: Standing) -> list[str]:
    if not standing.votes:
        return []
    head = ("node", "holder", "ttl left", "fencing token")
    rows = [[Cell(node), *_vote(vote)] for node, vote in standing.votes.items()]
    return ["", *table(head, rows, coloured=False)]


def _vote(vote: Standing | Exception) -> list[Cell]:
    cells = ("nobody", "-", "-")
    if isinstance(vote, Exception):
        cells = (f"no answer: {harmless(str(vote))}", "-", "-")
    elif vote.not_a_lock:
        cells = (something(vote.not_a_lock), "-", "-")
    elif vote.holders:
        first = vote.holders[0]
        cells = (_short(vote), _ttl(first), str(first.fencing_token or "-"))
    return [Cell(cell) for cell in cells]


def _holding_as_json(holding: Holding) -> dict[str, Any]:
    return {
        "holder": holder_of(holding),
        "ttl_left": holding.ttl_left,
        "fencing_token": holding.fencing_token,
        "held_for": holding.held_for,
        "access": holding.access,
    }
