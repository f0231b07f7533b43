"""The rules of the design, put out one at a time: the referee must notice each."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple
from unittest import mock

from tests.mutation import mutant as mutants
from tests.support.internals import Background, Link, Part, QueuedWait, Watchdog


class Mutant(NamedTuple):
    """One rule put out, while it is ``applied()``; or a world worse than the design says."""

    name: str
    world: dict[str, Any]  # What `simulate` is told, above all the faults that matter.
    applied: Callable[[], AbstractContextManager[Any]] = nullcontext
    first: int = 0  # The seeds before this one notice nothing, and take their time.
    source_change: mutants.Mutant | None = None


def changed(
    name: str, file: str, old: str, new: str, *faults: str, first: int = 0, **world: Any
) -> Mutant:
    change = mutants.Mutant(file, old, new)
    return Mutant(name, {"faults": faults or None, **world}, change.applied, first, change)


def replaced(name: str, owner: Any, attribute: str, value: object, *faults: str) -> Mutant:
    return Mutant(
        name, {"faults": faults or None}, lambda: mock.patch.object(owner, attribute, value)
    )


def nothing(*_: object) -> None:
    """In place of what should be done."""


_FROM_REPLY: Final = ("aiodlock/_core/clock.py", "return sent_at + ttl_s", "return now() + ttl_s")
_NO_DRIFT: Final = ("aiodlock/_core/clock.py", " - ttl_s * _DRIFT_SHARE - _DRIFT_S", "")
_NO_REQUEST: Final = "if not acquisition.may_stand"
_PUT: Final = 'self._server.put(self.lock, b"%s/%d" % (token, fencing_token), '

_OF_ONE: Final = (
    changed("deadline counted from the reply", *_FROM_REPLY, "slow", "uneven", "stop_host"),
    changed("no drift", *_NO_DRIFT, "stop_host"),
    Mutant("clocks run 3 % apart", {"faults": ("stop_host",), "rate_share": 0.03}),
    changed(
        "a confirmed hand-off keeps its short TTL",
        *(
            "tests/support/redis/model.py",
            "self._server.live_at_least(self.lock, ttl_ms)",
            "ttl_ms",
            "stop_host",
        ),
    ),
    changed(
        "no tombstone",
        "tests/support/redis/model.py",
        'args[1] == b"1"',
        "False",
        "stall",
        "uneven",
        "cut",
    ),
    changed(
        "acquire sent again after it was given up",
        *(
            "aiodlock/_backends/redis/connection/multiplexer.py",
            "if call.is_waited_for:\n                self._send",
        ),
        *("if True:\n                self._send", "script_flush", "slow"),
    ),
    changed(
        "release without a look at the owner",
        *(
            "tests/support/redis/model.py",
            "value is not None and (value == token or _is_of(token, value))",
        ),
        "value is not None",
    ),
    changed(
        "extend makes a key again",
        *("tests/support/redis/model.py", "ours = standing == value"),
        "ours = standing == value or (standing is None and not self.put(lock, value, ttl_ms))",
        *("evict", "flushall"),
    ),
    changed(
        "release hands nothing on",
        *(
            "tests/support/redis/model.py",
            "for _ in range(DEAD_MAX):\n            head, left_ms = self._head(keeps",
        ),
        "for _ in ():\n            head, left_ms = self._head(keeps",
    ),
    changed(
        "fencing token is the time",
        *(
            "tests/support/redis/model.py",
            "max(self.last_fencing_token() + 1, self._server.now_us)",
        ),
        *("self._server.now_us", "step"),
    ),
    changed(
        "granted to a dead waiter",
        *("tests/support/redis/model.py", "if left_ms > 0:\n                return head, left_ms"),
        "return head, LIVENESS_MS_MAX",
        *("kill_host", "stop_host"),
    ),
    changed(
        "last come, first served",
        *(
            "tests/support/redis/model.py",
            "max(highest + 1, self._server.now_us)",
            "-self._server.now_us",
        ),
    ),
    changed(
        "hand-off without a ttl", "tests/support/redis/model.py", f"{_PUT}ttl_ms)", f"{_PUT}None)"
    ),
    changed(
        "a lost reply locks its own caller out",
        *("tests/support/redis/model.py", "value is not None and _is_of(token, value)", "False"),
    ),
    changed(
        "nothing is given up on cancel",
        *("aiodlock/_core/runtime.py", _NO_REQUEST, "if isinstance(error, asyncio.CancelledError)"),
    ),
    changed(
        "nothing is given up on timeout",
        *("aiodlock/_core/runtime.py", _NO_REQUEST, "if isinstance(error, TimeoutError)"),
    ),
    changed(
        "extends when it is too late", "aiodlock/_core/clock.py", "valid_s / 3", "valid_s * 1.1"
    ),
    changed(
        "messages wake nobody",
        *("aiodlock/_backends/redis/backend.py", "on_message=self._wake", "on_message=len"),
    ),
    replaced("nobody tells of the deadline", Watchdog, "_watch_deadline", nothing),
    replaced("watchdog that goes on", Watchdog, "stop", nothing),
    changed(
        "clean-up without its shield",
        "aiodlock/_core/tasks.py",
        "CancelScope(shield=True)",
        "CancelScope()",
    ),
    replaced("clean-up in the cancelled task", Background, "finish", lambda _, work, *_names: work),
    replaced("wait without an end", QueuedWait, "_is_over", lambda _: False),
    replaced("silent connection is kept", Link, "_judge", nothing, "silence"),
)
_OF_SHARED: Final = (
    changed(
        "who is inside sets no limit", "tests/support/redis/shared_model.py", "members[:1]", "[]"
    ),
    changed(
        "holders go early",
        *(
            "tests/support/redis/shared_model.py",
            "self._server.now_ms, DEAD_MAX",
            "self._server.now_ms + 50, 9",
        ),
        "slow",
        options={"ttl_s": 0.1},
    ),
)

# Who holds for longer than the ttl, and extends by hand at most.
_OUTLIVERS: Final = {"ttl_s": 1.0, "hold_s": 3.0, "auto_extend_share": 0.0, "cancel_share": 0.0}
_SLOW_OUTLIVERS: Final = _OUTLIVERS | {"ttl_s": 10.0, "hold_s": 30.0}
# Who breaks locks that are held for long.
_BREAKERS: Final = {"ttl_s": 3.0, "hold_s": 1.0, "auto_extend_share": 1.0, "breaks": 6}
_STORE: Final = "aiodlock/_backends/redis/quorum/backend.py"
_ASKED: Final = (
    "node.ask(call, within, partial(self._hear_confirm, ballot, index, round_, heal))\n"
    "        outcome = await round_.settled()"
)
_CONFIRM: Final = ", fencing_token) = keys, args\n        value = self.string(lock)"

_OF_QUORUM: Final = (
    changed(
        "the second round leaves the counters",
        *("tests/support/redis/model.py", "self.put(fence, fencing_token, FENCE_MS)", "pass"),
    ),
    changed(
        "the second round lowers a counter",
        *(
            "tests/support/redis/model.py",
            "(_number(self.string(fence)) or 0) < int(fencing_token)",
            "True",
        ),
    ),
    changed(
        "fencing without a second round",
        *(_STORE, "await self._confirm(ballot, ttl_ms, within=max(left, _SECOND_S))", "deadline"),
    ),
    changed(
        "the smallest counter is the fencing token",
        *(_STORE, "max(grant.fencing_token or 0", "min(grant.fencing_token or 0"),
    ),
    changed(
        "a failed round heals",
        *(_STORE, _ASKED, f"{_ASKED}; ballot.is_over or self._heal(ballot, ttl_ms, within)"),
        *("partition", "silence"),
        options=_BREAKERS,
        first=60,
    ),
    changed(
        "healed before the majority spoke",
        *(_STORE, "heal is not None and round_.has_majority and", "heal is not None and"),
        *("partition", "silence"),
        options=_BREAKERS,
        first=60,
    ),
    changed(
        "half of the nodes are a majority",
        "aiodlock/_backends/redis/quorum/voting.py",
        "nodes // 2 + 1",
        "nodes // 2",
    ),
    changed(
        "deadline of the slowest node",
        *(_STORE, "min(grant.deadline for", "max(grant.deadline for"),
        *("slow", "client_kill", "crash"),
        options=_OUTLIVERS | {"fencing": False, "request_timeout_s": 2.0},
        first=30,
    ),
    changed(
        "deadline counted from the reply",
        *(*_FROM_REPLY, "slow", "stop_host", "stall"),
        options=_OUTLIVERS | {"ttl_s": 0.3, "hold_s": 1.0},
        first=80,
    ),
    changed("no drift", *_NO_DRIFT, faults=(), options=_SLOW_OUTLIVERS),
    changed(
        "only what was granted is released",
        *(_STORE, "if part.may_stand or self._us.traces(part.acquisition).asked:"),
        "if part.may_stand and not self._us.traces(part.acquisition).asked:",
    ),
    changed(
        "a try is not undone",
        *(
            "aiodlock/_core/acquire.py",
            "await self._store.release(self.acquisition, within=within)",
            "pass",
        ),
    ),
    changed(
        "the next try has the same owner token",
        *(
            "aiodlock/_core/acquire.py",
            "self.acquisition = self._host.new_acquisition(self.acquisition.name, self.kind)",
            "pass",
        ),
    ),
    changed(
        "confirm makes a key again",
        *("tests/support/redis/model.py", _CONFIRM),
        f'{_CONFIRM} or self.put(lock, b"%s/%s" % (token, fencing_token), int(ttl_ms))'
        " or self.string(lock)",
    ),
    changed(
        "confirm takes another's key",
        *(
            "tests/support/redis/model.py",
            f"{_CONFIRM}\n        if value is None or not _is_of(token, value):",
        ),
        f"{_CONFIRM}\n        if value is None:",
    ),
    replaced("what is unsent leaves after the release", Part, "give_up", nothing),
    changed(
        "healed after the release",
        *(_STORE, "if not isinstance(answer, NotOurs) and not ballot.is_over"),
        "if not isinstance(answer, NotOurs) and True",
    ),
    Mutant("clocks run 3 % apart", {"faults": (), "rate_share": 0.03, "options": _SLOW_OUTLIVERS}),
    # What the guarantee rests on: without it, it does not stand.
    Mutant("who lost its keys comes back at once", {"faults": ("crash_empty",), "is_hasty": True}),
)
MUTANTS: Final = (
    *_OF_ONE,
    *(
        one._replace(name=f"{world}: {one.name}", world={**one.world, f"is_{world}": True})
        for world, ones in (("shared", _OF_SHARED), ("quorum", _OF_QUORUM))
        for one in ones
    ),
)
