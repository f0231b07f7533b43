"""The same calls on independent servers: what a majority of them says is so.

How to think about it: no server knows of the others, so each call is a vote. It is sent to all
nodes at once (a `Round`), and is over as soon as a majority agrees, or cannot any more. Any two
majorities have a node in common: so nobody else can have one while we do. What a minority granted
is in the way of others, and is given back.

An acquisition has one owner token on every node (its `Ballot`). With fencing, a second round tells
a majority the largest number that the first one brought; the next grant asks one of those nodes,
and so gets a larger one. An extension that found the lease on a majority gives it back to the
nodes that lost it (`_heal`), but never before the majority spoke: another may hold it there.

A node that was slow or silent is asked by one request at a time, and costs the others nothing
(`Node`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

from ...._core import clock
from ...._core import tokens as names
from ...._core.backend import (
    NOT_A_LOCK,
    Acquisition,
    Granted,
    Granting,
    NoAnswer,
    NoMajority,
    NotOurs,
    Refused,
    Released,
    Standing,
)
from ...._core.errors import LockError, NameTakenError, NotAllowedError
from ...._core.tasks import Background
from ..commands import Acquire, Confirm, Release, Us, ignore, releasing
from ..connection.protocol import anew, maybe_text
from ..connection.router import Router
from ..inspection import Inspect, agreed, said
from ..keys import inbox_of
from ..shared_calls import ShareConfirm
from .contender import Ballot
from .node import Node, was_said
from .voting import Round

_T = TypeVar("_T")

# What a node answers, or why it did not.
_Answer: TypeAlias = "list[Any] | LockError | NoAnswer"

# Between two rounds of what is asked until it is answered.
_PAUSE_S: Final = 0.05
# What is left for a round, and less, is given to it as a whole.
_TRY_S: Final = 0.3
# The second round has so much time, also where the first one found a loop that had stood still.
_SECOND_S: Final = 0.05


class QuorumStore:
    """Servers that know nothing of each other; a lease is what stands on a majority of them.

    Nobody queues here: each server would have a queue of its own, in another order.

    Args:
        nodes: What people call each, and what makes its router.
        fencing: Whether a second round makes the fencing tokens grow from grant to grant.
    """

    has_queue = False
    extends_together = 1

    def __init__(
        self,
        nodes: Mapping[str, Callable[[Callable[[], None]], Router]],
        *,
        fencing: bool,
        prefix: str,
        client_id: str,
        request_timeout: float,
    ) -> None:
        self._background = Background()
        self._fencing = fencing
        self._request_timeout = request_timeout
        self._us = Us(prefix, client_id)
        channel = inbox_of(prefix, client_id)
        self._nodes = [
            Node(label, router, self._background, channel=channel, request_timeout=request_timeout)
            for label, router in nodes.items()
        ]
        self._is_new = True
        self._twin = ""  # Says which node is another one by another address.

    async def acquire(
        self, acquisition: Acquisition, *, ttl_ms: int, alive_ms: int, within: float
    ) -> Granted | Refused:
        """One try. Whoever is not granted the lock is to release what stands on a minority."""
        ballot = acquisition.traces = Ballot(acquisition, len(self._nodes))
        acquisition.may_stand = True
        sent_at = clock.now()
        # Once, for all to be heard: two addresses may turn out to be one server.
        first: Round[Granted | Refused] = Round(len(self._nodes), within, wants_all=self._is_new)
        asked = self._worth_asking()
        for index, node in enumerate(self._nodes):
            if index in asked:
                self._take(ballot, index, ttl_ms, within, first)
            else:
                first.fail(index, node.spared)
        outcome = await first.settled()
        sent = sum(part.acquisition.was_sent for part in ballot.parts)
        # Fewer could not have granted it: a single try gives up at once, then.
        acquisition.was_sent = sent >= first.tally.majority
        self._is_new = False
        if self._twin:
            raise RuntimeError(f"{self._twin}; give LockClient.quorum() each server once")
        if outcome == "no":
            return _likeliest(first.of(is_yes=False).values())
        if outcome != "yes":
            raise self._undecided(first, _said_of_acquire)
        grants = [answer for answer in first.of(is_yes=True).values() if type(answer) is Granted]
        deadline = min(grant.deadline for grant in grants)
        if not self._fencing:
            return Granted(acquisition.token, None, deadline)
        ballot.fencing_token = max(grant.fencing_token or 0 for grant in grants)
        left = min(sent_at + within, deadline) - clock.now()
        confirmed = await self._confirm(ballot, ttl_ms, within=max(left, _SECOND_S))
        if isinstance(confirmed, NotOurs):
            raise NoAnswer("it was granted, and gone again before its second round")
        if deadline <= clock.now():
            raise NoAnswer("it was granted, but its second round came after its deadline")
        value = names.value_of(acquisition.token, ballot.fencing_token)
        return Granted(value, ballot.fencing_token, confirmed)

    async def extend(
        self, leases: Sequence[Granting], *, ttl_ms: int, within: float
    ) -> list[float | NotOurs | LockError | NoAnswer]:
        return await asyncio.gather(*(self._extend(lease, ttl_ms, within) for lease in leases))

    async def _extend(
        self, lease: Granting, ttl_ms: int, within: float
    ) -> float | NotOurs | LockError | NoAnswer:
        """Extended on a majority; then those who lost it are given it again.

        They count from the next round only. A round without a majority heals nothing: another may
        have held the lock meanwhile.
        """
        ballot: Ballot = lease.acquisition.traces
        if self._twin:
            return NoAnswer(self._twin)
        try:
            answer = await self._confirm(ballot, ttl_ms, within=within, heals=True)
        except (LockError, NoAnswer) as error:
            return error
        if not isinstance(answer, NotOurs) and not ballot.is_over:
            self._heal(ballot, ttl_ms, within)
        return answer

    async def release(
        self,
        acquisition: Acquisition,
        *,
        within: float,
        keep_until: float | None = None,
        insists: bool = True,
    ) -> Released:
        """Sent to every node where something may stand; the slow ones are not waited for.

        Each has the time of a request, also where the caller has less.
        """
        ballot: Ballot | None = acquisition.traces
        if ballot is None:  # Who breaks a lock is not its holder, also where it is ours.
            if names.is_cooldown(acquisition.token):
                # The nodes can store different fencing tokens, so match the owner token alone.
                acquisition = Acquisition(acquisition.name, acquisition.token.partition("/")[0])
            ballot = Ballot.of_another(acquisition, len(self._nodes))
        was_over, ballot.is_over = ballot.is_over, True
        kind = releasing(is_shared=ballot.is_shared, keep_until=keep_until)
        round_: Round[Released] = Round(len(self._nodes), within)
        for index, part in enumerate(ballot.parts):
            part.give_up()
            # Where it does not, a late copy may still come, and needs a tombstone.
            if part.may_stand or self._us.traces(part.acquisition).asked:
                call = kind(part.acquisition, self._us)
                call.may_repeat = False
                then = partial(self._hear_release, ballot, index, call, round_)
                self._nodes[index].ask(call, self._request_timeout, then, insists=insists)
            else:
                round_.vote(index, Released(False, None, False), is_yes=False)
        outcome = await round_.settled()
        if outcome == "unreachable":
            raise self._undecided(round_, _said_of_release)
        others = list(round_.of(is_yes=False).values())
        standing = None if outcome == "yes" else _most(released.value for released in others)
        # An earlier copy may have done it on a node that says no.
        repeated = was_over or any(released.repeated for released in others)
        # Undecided: nobody can say that it was not ours.
        return Released(outcome != "no", standing, repeated)

    async def downgrade(self, acquisition: Acquisition, *, within: float) -> NotOurs | None:
        """Readers get a majority once one of the nodes that they need knows of it."""
        ballot: Ballot = acquisition.traces
        for part in ballot.parts:
            part.acquisition.reads_only = True
        answer = await _insist(partial(self._confirm, ballot, 0), within)
        return answer if isinstance(answer, NotOurs) else None

    async def inspect(self, name: str, *, within: float, tells_queue: bool = False) -> Standing:
        """Asked again until it is decided, for *within* seconds. Nobody queues here."""
        call = Inspect(name, self._us.keys(name))
        call.may_repeat = False  # A node that is silent is spared.
        ask = partial(self._inspect, call)
        ends_at = clock.now() + within
        standing = await _insist(ask, within)
        while standing.undecided and clock.now() + _PAUSE_S < ends_at:
            await asyncio.sleep(_PAUSE_S)
            with suppress(NoAnswer):
                standing = await ask(within=ends_at - clock.now())
        return standing

    async def _inspect(self, call: Inspect, *, within: float) -> Standing:
        """The votes are of all who are not much slower than the majority."""
        round_: Round[Standing] = Round(len(self._nodes), within, wants_all=True)
        asked = self._worth_asking()
        for index, node in enumerate(self._nodes):
            if index in asked:
                node.ask(call, within, partial(_hear_inspect, index, call, round_))
            else:
                round_.fail(index, node.spared)
        await round_.settled()
        if not round_.tally.has_answers:
            raise self._undecided(round_, said)
        votes = {
            node.label: round_.answers.get(index)
            or round_.troubles.get(index, NoAnswer("no reply in time"))
            for index, node in enumerate(self._nodes)
        }
        return agreed(votes, fencing=self._fencing)

    def delist(self, token: str) -> None:
        """Nobody hands anything over here."""

    async def aclose(self) -> None:
        await asyncio.gather(*(node.aclose() for node in self._nodes))
        await self._background.drain()

    def _worth_asking(self) -> set[int]:
        """The nodes that are not spared; all of them where these cannot be a majority."""
        well = {index for index, node in enumerate(self._nodes) if not node.is_spared}
        return well if 2 * len(well) > len(self._nodes) else set(range(len(self._nodes)))

    def _take(
        self,
        ballot: Ballot,
        index: int,
        ttl_ms: int,
        within: float,
        round_: Round[Granted | Refused] | None,
    ) -> None:
        part = ballot.parts[index]
        call = Acquire(part.acquisition, self._us, ttl_ms, 0)
        call.may_repeat = False
        then = partial(self._hear_acquire, ballot, index, call, round_)
        part.take(call, self._nodes[index].ask(call, within, then))

    def _hear_acquire(
        self,
        ballot: Ballot,
        index: int,
        call: Acquire,
        round_: Round[Granted | Refused] | None,
        reply: _Answer,
    ) -> None:
        """`round_` is None where a node is healed, which does not vote."""
        part = ballot.parts[index]
        if isinstance(reply, list) and reply[0] >= 0:
            answer = call.answer(reply)
            part.may_stand = isinstance(answer, Granted)
            if round_ is None or part.is_late:
                self._confirm_late(ballot, index)
            if round_ is None:
                return
            # Of a token that was asked for here once, this tells of a second way to the server.
            is_twin = isinstance(answer, Granted) and bool(reply[3])
            if is_twin:
                label = self._nodes[index].label
                self._twin = f"the node {label} of the quorum is the same server as another node"
            round_.vote(index, answer, is_yes=part.may_stand and not is_twin)
            return
        if isinstance(reply, list):
            reply = NoAnswer("it was given up")
        if was_said(reply) or not call.sent_at:
            part.may_stand = False
        if round_ is not None:
            round_.fail(index, reply)

    async def _confirm(
        self, ballot: Ballot, ttl_ms: int, *, within: float, heals: bool = False
    ) -> float | NotOurs:
        """The new deadline, if a majority says that it is ours; they know its fencing token now.

        With *heals*, who says later that it has lost it is given it again at once.
        """
        sent_at = clock.now()
        round_: Round[int | str | None] = Round(len(self._nodes), within)
        asked = self._worth_asking()
        for index, part in enumerate(ballot.parts):
            node = self._nodes[index]
            if not part.may_stand:
                round_.vote(index, None, is_yes=False)
            elif index not in asked:
                round_.fail(index, node.spared)
            elif part.is_unsent:
                part.is_late = True
                round_.fail(index, NoAnswer("not asked yet"))
            else:
                call = _confirming(ballot, part.acquisition, ttl_ms)
                heal = partial(self._heal, ballot, ttl_ms, within) if heals else None
                node.ask(call, within, partial(self._hear_confirm, ballot, index, round_, heal))
        outcome = await round_.settled()
        if outcome == "yes":
            return clock.deadline(sent_at, ttl_ms)
        if outcome == "no":
            found = round_.of(is_yes=False).values()
            return NotOurs(_most(value for value in found if not isinstance(value, int)))
        raise self._undecided(round_, _said_of_confirm)

    def _hear_confirm(
        self,
        ballot: Ballot,
        index: int,
        round_: Round[int | str | None],
        heal: Callable[[], None] | None,
        reply: _Answer,
    ) -> None:
        if isinstance(reply, NameTakenError):
            reply = [0, NOT_A_LOCK]
        if not isinstance(reply, list):
            round_.fail(index, reply)
        elif reply[0] == 1:
            round_.vote(index, reply[1], is_yes=True)
        else:
            ballot.parts[index].find_absent()
            standing = None if ballot.is_shared else maybe_text(reply[1])
            round_.vote(index, standing, is_yes=False)
            if heal is not None and round_.has_majority and not ballot.is_over:
                heal()

    def _confirm_late(self, ballot: Ballot, index: int) -> None:
        """Who granted it by a counter of its own is to know the quorum's; it counts later."""
        part, node = ballot.parts[index], self._nodes[index]
        if part.may_stand and ballot.fencing_token and not ballot.is_over:
            call = _confirming(ballot, part.acquisition, ttl_ms=1)
            node.ask(call, self._request_timeout, ignore)

    def _heal(self, ballot: Ballot, ttl_ms: int, within: float) -> None:
        for index, part in enumerate(ballot.parts):
            if not part.may_stand and not self._nodes[index].is_spared:
                self._take(ballot, index, ttl_ms, within, None)

    def _hear_release(
        self,
        ballot: Ballot,
        index: int,
        call: Release,
        round_: Round[Released],
        reply: _Answer,
    ) -> None:
        if isinstance(reply, NameTakenError):
            reply = [0, NOT_A_LOCK]
        if not isinstance(reply, list):
            round_.fail(index, reply)
            return
        released = call.answer(reply)
        ballot.parts[index].may_stand = False
        round_.vote(index, released, is_yes=released.removed)

    def _undecided(self, round_: Round[Any], said: Callable[[Any], str]) -> LockError | NoAnswer:
        """What keeps most of the nodes from answering, if it is one thing; else what each said."""
        for kind in (NotAllowedError, NameTakenError):
            refusals = [error for error in round_.troubles.values() if isinstance(error, kind)]
            if len(refusals) >= round_.tally.blocking:
                return anew(refusals[0], refusals[0].name)
        nodes = {}
        for index, node in enumerate(self._nodes):
            trouble = round_.troubles.get(index, "no reply yet")
            answer = round_.answers.get(index, _SILENT)
            nodes[node.label] = str(trouble) if answer is _SILENT else said(answer)
        outcome = round_.tally.outcome
        return NoMajority("unreachable" if outcome == "unreachable" else "undecided", nodes)


_SILENT: Final = object()


async def _insist(ask: Callable[..., Awaitable[_T]], within: float) -> _T:
    """The first answer; bounded by *within* seconds, of which each try has half of what is left."""
    ends_at = clock.now() + within
    while True:
        left = ends_at - clock.now()
        try:
            return await ask(within=left if left < _TRY_S else left / 2)
        except NoAnswer:
            if clock.now() + _PAUSE_S >= ends_at:
                raise
        await asyncio.sleep(_PAUSE_S)


def _hear_inspect(index: int, call: Inspect, round_: Round[Standing], reply: _Answer) -> None:
    if isinstance(reply, list):
        round_.vote(index, call.answer(reply), is_yes=True)
    else:
        round_.fail(index, reply)


def _confirming(ballot: Ballot, acquisition: Acquisition, ttl_ms: int) -> Confirm | ShareConfirm:
    fencing_token = ballot.fencing_token
    if not ballot.is_shared:
        return Confirm(acquisition, ttl_ms=ttl_ms, fencing_token=fencing_token)
    return ShareConfirm(acquisition, ttl_ms=ttl_ms, fencing_token=fencing_token)


def _owner(value: str | None) -> str | None:
    """Whose *value* is; each node may have given it another fencing token."""
    read = names.read_value(value or "")
    return read.owner_token if read else value


def _likeliest(refusals: Iterable[Granted | Refused]) -> Refused:
    """Of the refusals, one that names who stands on most of the nodes."""
    known = [refusal for refusal in refusals if isinstance(refusal, Refused)]
    owner = _most(_owner(refusal.value) for refusal in known)
    return next(refusal for refusal in known if _owner(refusal.value) == owner)


def _most(values: Iterable[str | None]) -> str | None:
    """The most frequent of *values*, nothing only where there is nothing else."""
    found = Counter(value for value in values if value is not None).most_common(1)
    return found[0][0] if found else None


# What a node said, in words for people.


def _stands(value: str | None) -> str:
    return "nothing stands there" if value is None else f"{names.holder(value)} holds it"


def _said_of_acquire(answer: Granted | Refused) -> str:
    return "granted" if isinstance(answer, Granted) else _stands(answer.value)


def _said_of_confirm(answer: int | str | None) -> str:
    return "ours" if isinstance(answer, int) else _stands(answer)


def _said_of_release(answer: Released) -> str:
    return "released" if answer.removed else _stands(answer.value)
