"""Holds each script call against the rules of the protocol."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.simulation.scheduler import Scheduler
from tests.support.internals import _tokens
from tests.support.redis.model import RedisModel


@dataclass
class _WaiterState:
    number: int  # By arrival.
    expires_at_ms: int
    has_lapsed: bool = False  # It was dead for a while: it may have lost its place, or not.


@dataclass
class _LockState:
    """What the referee knows of one name, from the script calls alone."""

    waiters: dict[str, _WaiterState] = field(default_factory=dict)
    value: str | None = None
    expires_at_ms: int = 0
    last_fencing_token: int = 0
    fence_was_lost: bool = False
    has_stepped_back: bool = False
    is_tainted: bool = False  # Keys went, or the clock stepped: its order proves nothing.
    released: dict[str, float] = field(default_factory=dict)
    # When what happened: a lock was broken; the clock stepped; tombstones went.
    breaks: list[float] = field(default_factory=list)
    tombstones_lost_at: list[float] = field(default_factory=list)


class ScriptChecker:
    """Knows what the server did, from the calls alone, and what went wrong by nature.

    Args:
        node: What the server is called, if it is one of a quorum: there its keys are not the lock,
            so that to lose them breaks nothing, and its counter begins anew.
    """

    def __init__(self, scheduler: Scheduler, model: RedisModel, *, node: str = "") -> None:
        self.model = model
        self.node = node
        self.lost_at: list[float] = []  # When keys of a node went.
        self.first_granted_at: dict[str, float] = {}  # When each owner token first stood here.
        self.confirmed: list[tuple[float, str]] = []  # When which owner token was, on a node.
        self.grants: dict[str, float] = {}  # By value: when the server made it.
        self.stepped_back_s = 0.0  # In all: keys live so much longer.
        self.broken: set[str] = set()  # Keys of locks that a user has told to break.
        self.is_held: Callable[[str], bool]  # Whether somebody holds by that token.
        self._scheduler = scheduler
        self._event_prefix = (node,) if node else ()
        self._states: dict[str, _LockState] = {}
        self._numbers = itertools.count()

    @property
    def locks(self) -> list[str]:
        return list(self._states)

    def is_broken(self, lock: str, value: str, requested_at: float, until: float) -> bool:
        """Whether something that breaks a lock by its nature befell the grant *value*."""
        state = self._states.get(lock)
        if state is None:
            return False
        granted_at = self.granted_at(value, requested_at)
        return _any_between(state.breaks, granted_at, until)

    def granted_at(self, value: str, requested_at: float) -> float:
        return self.grants.get(value, requested_at)

    # What chaos tells.

    def on_keys_lost(self, key: str | None) -> None:
        """Keys were lost against the rules: *key*, or all of them."""
        if self.node:
            self.lost_at.append(self._scheduler.now)
        for lock, state in self._states.items():
            if key is not None and not key.startswith(lock):
                continue
            state.is_tainted = True
            state.waiters.clear()
            if key in (None, lock):
                state.value = None
                if not self.node:
                    state.breaks.append(self._scheduler.now)
            if key in (None, f"{lock}:fence"):
                state.fence_was_lost = True
                if self.node:
                    state.last_fencing_token = 0
            if key in (None, f"{lock}:alive"):
                state.tombstones_lost_at.append(self._scheduler.now)

    def on_restore(self) -> None:
        """The server began anew, with keys of before: what stands there is no new grant."""
        dump = self.model.dump()
        for lock, state in self._states.items():
            entry = dump.get(lock.encode())
            state.value = None
            if entry is not None and isinstance(entry.value, bytes):
                state.value = entry.value.decode()
                state.expires_at_ms = entry.expires_at_ms or 0

    def on_clock_step(self, step_s: float) -> None:
        """In a moment: what has expired by now is gone for good."""
        self.on_restore()
        self.stepped_back_s += max(0.0, -step_s)
        for state in self._states.values():
            state.is_tainted = True
            state.waiters.clear()
            state.has_stepped_back = state.has_stepped_back or step_s < 0
            state.breaks.append(self._scheduler.now)
            state.tombstones_lost_at.append(self._scheduler.now)

    # What the server did.

    def on_script(
        self, script: str, keys: list[bytes], args: list[bytes], reply: list[Any] | None
    ) -> None:
        """A script ran, and *reply* is what it answered."""
        if script in ("probe", "inspect") or reply is None:
            return
        if script == "extend":
            for key in keys:
                self._check_lock_key(
                    self._states.setdefault(key.decode(), _LockState()), key.decode(), ""
                )
            return
        lock, token = keys[0].decode(), args[0].decode().partition("/")[0]
        state = self._states.setdefault(lock, _LockState())
        self._scheduler.record(
            script, *self._event_prefix, shorten_token(token), *_format_reply(reply)
        )
        if reply[0] == -1:
            return  # A tombstone: nothing was looked at.
        if script == "confirm":
            self._check_confirmed(state, keys, token, is_owned=reply[0] == 1)
            return
        self._check_delayed_acquire(state, script, token)
        if script in ("release", "release_with_cooldown"):
            state.waiters.pop(token, None)
            self._check_break(state, lock, token)
            # Who was broken while it waited for the news is no ghost when it polls again.
            if lock not in self.broken:
                state.released[token] = self._scheduler.now
        may_release = script in ("release", "release_with_cooldown", "discard")
        self._check_lock_key(state, lock, token, may_release=may_release)
        if script == "acquire":
            self._update_queue(state, token, int(args[2]), reply)
        self._check_keys(state, lock, keys)

    def _check_confirmed(
        self, state: _LockState, keys: list[bytes], token: str, *, is_owned: bool
    ) -> None:
        """It changes a fencing token at most, and only the owner's own."""
        lock, fence = keys
        raw_value = self.model.get_string(lock)
        value = None if raw_value is None else raw_value.decode()
        expires_at_ms = self.model.now_ms + self.model.ttl_left_ms(lock)
        if value is not None and (
            state.value is None or parse_owner(state.value) != parse_owner(value)
        ):
            self._scheduler.report_violation(
                "2 owner", f"{shorten_token(value)} was confirmed over {state.value}"
            )
        if value is not None and expires_at_ms < state.expires_at_ms:
            self._scheduler.report_violation(
                "1 ttl", f"that of {shorten_token(value)} was cut by a confirmation"
            )
        counter = int(self.model.get_string(fence) or 0)
        if counter < state.last_fencing_token:
            self._scheduler.report_violation("6 fencing", f"the counter fell to {counter}")
        state.value, state.expires_at_ms = value, expires_at_ms
        state.last_fencing_token = counter
        if is_owned:
            self.confirmed.append((self._scheduler.now, token))
        self._check_ttls(keys)

    def _check_delayed_acquire(self, state: _LockState, script: str, token: str) -> None:
        """A tombstone keeps what was given up from coming back, unless it was lost."""
        at = state.released.get(token)
        if script != "acquire" or at is None:
            return
        if not _any_between(state.tombstones_lost_at, at, self._scheduler.now):
            self._scheduler.report_violation(
                "late copy", f"{shorten_token(token)} came back after its release"
            )

    def _check_break(self, state: _LockState, lock: str, token: str) -> None:
        """Who releases what its holder believes in breaks it, or is mad."""
        if lock in self.broken:
            # By whom does not show; in a simulation with breaks each release may be one.
            state.breaks.append(self._scheduler.now)
        elif self.is_held(token):
            self._scheduler.report_violation(
                "2 owner", f"{shorten_token(token)} was released under its holder"
            )

    def _check_lock_key(
        self, state: _LockState, lock: str, caller: str, *, may_release: bool = False
    ) -> None:
        """What the script that *caller* called has made of the lock's key."""
        raw_value = self.model.get_string(lock.encode())
        value = None if raw_value is None else raw_value.decode()
        before, is_expired = state.value, self.model.now_ms > state.expires_at_ms
        if value != before:
            if (
                before is not None
                and not is_expired
                and not (may_release and parse_owner(before) == caller)
            ):
                self._scheduler.report_violation(
                    "2 owner",
                    f"{shorten_token(before)} was ended by a call of {shorten_token(caller)}",
                )
            if value is not None and not _is_cooldown_for(before, value):
                self._check_grant(state, value, caller)
        state.value = value
        state.expires_at_ms = self.model.now_ms + self.model.ttl_left_ms(lock.encode())

    def _check_grant(self, state: _LockState, value: str, caller: str) -> None:
        token, fencing_token = parse_owner(value), int(value.rpartition("/")[2])
        self._scheduler.record("grant", *self._event_prefix, shorten_token(token), fencing_token)
        self.grants[value] = self._scheduler.now
        self.first_granted_at.setdefault(token, self._scheduler.now)
        may_regress = state.fence_was_lost and state.has_stepped_back
        if fencing_token <= state.last_fencing_token and not may_regress:
            self._scheduler.report_violation(
                "6 fencing", f"{fencing_token} after {state.last_fencing_token}"
            )
        state.last_fencing_token = fencing_token
        grantee = state.waiters.pop(token, None)
        if state.is_tainted or (grantee is not None and grantee.has_lapsed):
            return
        now_ms = self.model.now_ms
        if grantee is not None and grantee.expires_at_ms <= now_ms and token != caller:
            self._scheduler.report_violation(
                "4 order", f"granted to {shorten_token(token)}, which is dead"
            )
        earlier = self._first_live_waiter(state)
        if earlier is None:
            return
        if grantee is None or state.waiters[earlier].number < grantee.number:
            self._scheduler.report_violation(
                "4 order", f"{shorten_token(token)} overtook {shorten_token(earlier)}"
            )

    def _first_live_waiter(self, state: _LockState) -> str | None:
        now_ms = self.model.now_ms
        for token, waiter in state.waiters.items():
            if waiter.expires_at_ms > now_ms and not waiter.has_lapsed:
                return token
        return None

    def _update_queue(
        self, state: _LockState, token: str, waiter_ttl_ms: int, reply: list[Any]
    ) -> None:
        if reply[0] != 0 or waiter_ttl_ms == 0:
            state.waiters.pop(token, None)
            return
        waiter = state.waiters.get(token)
        expires_at_ms = self.model.now_ms + waiter_ttl_ms
        if waiter is None:
            state.waiters[token] = _WaiterState(next(self._numbers), expires_at_ms)
        else:
            if waiter.expires_at_ms <= self.model.now_ms:
                waiter.has_lapsed = True
            waiter.expires_at_ms = expires_at_ms

    def _check_keys(self, state: _LockState, lock: str, keys: list[bytes]) -> None:
        self._check_ttls(keys)
        model = self.model
        if len(keys) < 4:
            return
        queue = model.get_zset(keys[2]).scores
        if state.value is not None and parse_owner(state.value).encode() in queue:
            self._scheduler.report_violation(
                "3 holder", f"{shorten_token(state.value)} waits although it holds"
            )
        if (
            state.value is None
            and not state.is_tainted
            and (waiting := self._first_live_waiter(state))
        ):
            self._scheduler.report_violation(
                "5 free", f"the lock was left free while {shorten_token(waiting)} waits"
            )
        if state.is_tainted and not queue and not model.get_zset(keys[3]).scores:
            state.is_tainted = False
            state.waiters.clear()

    def _check_ttls(self, keys: list[bytes]) -> None:
        for key in keys:
            if self.model.ttl_left_ms(key) == -1:
                self._scheduler.report_violation("1 ttl", f"{key.decode()} has none")


def parse_owner(value: str) -> str:
    return value.rpartition("/")[0]


def _is_cooldown_for(before: str | None, value: str) -> bool:
    """Whether *value* is what a release of *before* writes for a name that stays taken."""
    if before is None:
        return False
    token, _, fencing_token = before.rpartition("/")
    return value == f"{_tokens.make_cooldown_token(token)}/{fencing_token}"


def is_cooldown_value(value: str) -> bool:
    """Whether the name only stays taken: there is no acquisition of number 0."""
    return parse_owner(value).endswith(":0")


def shorten_token(token: str) -> str:
    """A token (or a value) for people: host, client, number."""
    if not token:
        return "nobody"
    host, client_id, number = token.split(":")
    return f"{host}:{client_id[:3]}:{number}"


def _any_between(times: list[float], first: float, last: float) -> bool:
    return any(first <= at <= last for at in times)


def _format_reply(reply: list[Any]) -> list[object]:
    return [
        shorten_token(part.decode()) if isinstance(part, bytes) and part else part for part in reply
    ]
