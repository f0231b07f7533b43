"""Deliberate bugs that the simulation must detect, which shows that its checkers work."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple
from unittest import mock

from tests.mutation import mutant
from tests.support.internals import (
    BackgroundTasks,
    Multiplexer,
    NodeState,
    QueuedAcquireLoop,
    Watchdog,
)


class SimulationMutant(NamedTuple):
    """A bug that is active inside `apply()`, or a configuration that breaks an assumption."""

    name: str
    simulate_kwargs: dict[str, Any]  # Arguments for `simulate`, mainly the relevant faults.
    apply: Callable[[], AbstractContextManager[Any]] = nullcontext
    first_seed: int = 0  # Skips earlier seeds that are known not to detect the mutant.
    source_change: mutant.SourceMutation | None = None


def source_mutant(
    name: str,
    file: str,
    old: str,
    new: str,
    *faults: str,
    first_seed: int = 0,
    **simulate_kwargs: Any,
) -> SimulationMutant:
    change = mutant.SourceMutation(file, old, new)
    return SimulationMutant(
        name, {"faults": faults or None, **simulate_kwargs}, change.apply, first_seed, change
    )


def attribute_mutant(
    name: str, owner: Any, attribute: str, value: object, *faults: str
) -> SimulationMutant:
    return SimulationMutant(
        name, {"faults": faults or None}, lambda: mock.patch.object(owner, attribute, value)
    )


def do_nothing(*_: object) -> None:
    """Stand in for a method that a mutant disables."""


_DEADLINE_FROM_REPLY: Final = (
    "aiodlock/_core/clock.py",
    "return sent_at + ttl_s",
    "return now() + ttl_s",
)
_NO_DRIFT: Final = (
    "aiodlock/_core/clock.py",
    "return sent_at + ttl_s - ttl_s * _DRIFT_FACTOR - _DRIFT_MARGIN_S",
    "return sent_at + ttl_s",
)
_PUT: Final = 'self._server.put(self.lock, b"%s/%d" % (token, fencing_token), '

_SINGLE_SERVER_MUTANTS: Final = (
    source_mutant(
        "deadline counted from the reply", *_DEADLINE_FROM_REPLY, "slow", "uneven", "stop_host"
    ),
    source_mutant("no drift", *_NO_DRIFT, "stop_host"),
    SimulationMutant("clocks run 3 % apart", {"faults": ("stop_host",), "rate_share": 0.03}),
    source_mutant(
        "a confirmed hand-off keeps its short TTL",
        *(
            "tests/support/redis/model.py",
            "remaining_ms = self._server.extend_ttl(self.lock, ttl_ms)",
            "remaining_ms = ttl_ms",
            "stop_host",
        ),
    ),
    source_mutant(
        "no tombstone",
        "tests/support/redis/model.py",
        'token, leaves_tombstone, channel_prefix, client_id = (\n            args[0],\n            args[1] == b"1",\n            args[2],\n            args[3],\n        )',
        "token, leaves_tombstone, channel_prefix, client_id = args[0], False, args[2], args[3]",
        "stall",
        "uneven",
        "cut",
    ),
    source_mutant(
        "acquire sent again after it was given up",
        "aiodlock/_backends/redis/connection/multiplexer.py",
        "if call.is_awaited:",
        "if True:",
        "script_flush",
        "slow",
    ),
    source_mutant(
        "release without a look at the owner",
        "tests/support/redis/model.py",
        "is_owned = value is not None and (value == token or _is_owned_by(token, value))",
        "is_owned = value is not None",
    ),
    source_mutant(
        "extend makes a key again",
        "tests/support/redis/model.py",
        "is_owned = current_value == value",
        "is_owned = current_value == value or (\n                current_value is None and not self.put(lock, value, ttl_ms)\n            )",
        "evict",
        "flushall",
    ),
    source_mutant(
        "release hands nothing on",
        "tests/support/redis/model.py",
        "for _ in range(MAX_PURGED):\n            head, remaining_ms = self._head(refresh=False)",
        "for _ in ():\n            head, remaining_ms = self._head(refresh=False)",
    ),
    source_mutant(
        "fencing token is the time",
        *(
            "tests/support/redis/model.py",
            "max(self.last_fencing_token() + 1, self._server.now_us)",
        ),
        *("self._server.now_us", "step"),
    ),
    source_mutant(
        "granted to a dead waiter",
        "tests/support/redis/model.py",
        "if remaining_ms > 0:\n                return head, remaining_ms",
        "return head, MAX_WAITER_TTL_MS",
        "kill_host",
        "stop_host",
    ),
    source_mutant(
        "last come, first served",
        *(
            "tests/support/redis/model.py",
            "max(highest + 1, self._server.now_us)",
            "-self._server.now_us",
        ),
    ),
    source_mutant(
        "hand-off without a ttl", "tests/support/redis/model.py", f"{_PUT}ttl_ms)", f"{_PUT}None)"
    ),
    source_mutant(
        "a lost reply locks its own caller out",
        *(
            "tests/support/redis/model.py",
            "if value is not None and _is_owned_by(token, value):",
            "if False:",
        ),
    ),
    source_mutant(
        "nothing is given up on cancel",
        "aiodlock/_core/runtime.py",
        "if not acquisition.needs_release or get_running_loop_or_none() is not self.loop:",
        "if isinstance(error, asyncio.CancelledError) or get_running_loop_or_none() is not self.loop:",
    ),
    source_mutant(
        "nothing is given up on timeout",
        "aiodlock/_core/runtime.py",
        "if not acquisition.needs_release or get_running_loop_or_none() is not self.loop:",
        "if isinstance(error, TimeoutError) or get_running_loop_or_none() is not self.loop:",
    ),
    source_mutant(
        "extends when it is too late",
        "aiodlock/_core/clock.py",
        "return apply_jitter(remaining_s / 3, random_value)",
        "return apply_jitter(remaining_s * 1.1, random_value)",
    ),
    source_mutant(
        "messages wake nobody",
        *(
            "aiodlock/_backends/redis/backend.py",
            "on_message=self._wake_waiter,",
            "on_message=len,",
        ),
    ),
    attribute_mutant("nobody tells of the deadline", Watchdog, "_watch_deadline", do_nothing),
    attribute_mutant("watchdog that goes on", Watchdog, "stop", do_nothing),
    source_mutant(
        "clean-up without its shield",
        "aiodlock/_core/tasks.py",
        "CancelScope(shield=True)",
        "CancelScope()",
    ),
    attribute_mutant(
        "clean-up in the cancelled task",
        BackgroundTasks,
        "run_shielded",
        lambda _, work, *_names: work,
    ),
    attribute_mutant("wait without an end", QueuedAcquireLoop, "_is_timed_out", lambda _: False),
    attribute_mutant(
        "silent connection is kept", Multiplexer, "_check_timeouts", do_nothing, "silence"
    ),
)
_SHARED_LOCK_MUTANTS: Final = (
    source_mutant(
        "who is inside sets no limit",
        "tests/support/redis/shared_model.py",
        "members[:1]",
        "[]",
    ),
    source_mutant(
        "holders go early",
        *(
            "tests/support/redis/shared_model.py",
            "self._server.now_ms, MAX_PURGED",
            "self._server.now_ms + 50, 9",
        ),
        "slow",
        options={"ttl_s": 0.1},
    ),
)

# Workloads that hold a lock for longer than its TTL, without the watchdog.
_HOLD_PAST_TTL: Final = {"ttl_s": 1.0, "hold_s": 3.0, "auto_extend_share": 0.0, "cancel_share": 0.0}
_HOLD_PAST_LONG_TTL: Final = _HOLD_PAST_TTL | {"ttl_s": 10.0, "hold_s": 30.0}
# A workload that often breaks long-held locks.
_FREQUENT_BREAKS: Final = {"ttl_s": 3.0, "hold_s": 1.0, "auto_extend_share": 1.0, "breaks": 6}
_QUORUM_BACKEND: Final = "aiodlock/_backends/redis/quorum/backend.py"

_QUORUM_MUTANTS: Final = (
    source_mutant(
        "the second round leaves the counters",
        *("tests/support/redis/model.py", "self.put(fence, fencing_token, FENCE_TTL_MS)", "pass"),
    ),
    source_mutant(
        "the second round lowers a counter",
        *(
            "tests/support/redis/model.py",
            "if (_parse_number(self.get_string(fence)) or 0) < int(fencing_token):",
            "if True:",
        ),
    ),
    source_mutant(
        "fencing without a second round",
        *(
            _QUORUM_BACKEND,
            "confirmed = await self._confirm(\n            contender, ttl_ms, timeout=max(remaining, _MIN_CONFIRM_TIMEOUT_S)\n        )",
            "confirmed = deadline",
        ),
    ),
    source_mutant(
        "the smallest counter is the fencing token",
        *(_QUORUM_BACKEND, "max(grant.fencing_token or 0", "min(grant.fencing_token or 0"),
    ),
    source_mutant(
        "a failed round heals",
        _QUORUM_BACKEND,
        'if outcome == "yes":',
        'contender.is_released or self._repair_nodes(contender, ttl_ms, timeout)\n        if outcome == "yes":',
        "partition",
        "silence",
        options=_FREQUENT_BREAKS,
        first_seed=60,
    ),
    source_mutant(
        "healed before the majority spoke",
        *(
            _QUORUM_BACKEND,
            "if repair_nodes is not None and round_.has_majority and not contender.is_released:",
            "if repair_nodes is not None and not contender.is_released:",
        ),
        *("partition", "silence"),
        options=_FREQUENT_BREAKS,
        first_seed=60,
    ),
    source_mutant(
        "half of the nodes are a majority",
        "aiodlock/_backends/redis/quorum/voting.py",
        "self.majority = node_count // 2 + 1",
        "self.majority = node_count // 2",
    ),
    source_mutant(
        "deadline of the slowest node",
        *(_QUORUM_BACKEND, "min(grant.deadline for", "max(grant.deadline for"),
        *("slow", "client_kill", "crash"),
        options=_HOLD_PAST_TTL | {"fencing": False, "request_timeout_s": 2.0},
        first_seed=30,
    ),
    source_mutant(
        "deadline counted from the reply",
        *(*_DEADLINE_FROM_REPLY, "slow", "stop_host", "stall"),
        options=_HOLD_PAST_TTL | {"ttl_s": 0.3, "hold_s": 1.0},
        first_seed=80,
    ),
    source_mutant("no drift", *_NO_DRIFT, faults=(), options=_HOLD_PAST_LONG_TTL),
    source_mutant(
        "only what was granted is released",
        _QUORUM_BACKEND,
        "or self._context.get_state(node_state.acquisition).pending_connection_ids",
        "and not self._context.get_state(node_state.acquisition).pending_connection_ids",
    ),
    source_mutant(
        "a try is not undone",
        *(
            "aiodlock/_core/acquire.py",
            "await self._backend.release(self.acquisition, timeout=timeout)",
            "pass",
        ),
    ),
    source_mutant(
        "the next try has the same owner token",
        *(
            "aiodlock/_core/acquire.py",
            "self.acquisition = self._context.create_acquisition(self.acquisition.name, self.policy)",
            "pass",
        ),
    ),
    source_mutant(
        "confirm makes a key again",
        "tests/support/redis/model.py",
        "(lock, fence), (token, ttl_ms, fencing_token) = keys, args\n        value = self.get_string(lock)",
        '(lock, fence), (token, ttl_ms, fencing_token) = keys, args\n        value = (\n            self.get_string(lock)\n            or self.put(lock, b"%s/%s" % (token, fencing_token), int(ttl_ms))\n            or self.get_string(lock)\n        )',
    ),
    source_mutant(
        "confirm takes another's key",
        "tests/support/redis/model.py",
        "(lock, fence), (token, ttl_ms, fencing_token) = keys, args\n        value = self.get_string(lock)\n        if value is None or not _is_owned_by(token, value):\n            return [0, value]",
        "(lock, fence), (token, ttl_ms, fencing_token) = keys, args\n        value = self.get_string(lock)\n        if value is None:\n            return [0, value]",
    ),
    attribute_mutant("what is unsent leaves after the release", NodeState, "abandon", do_nothing),
    source_mutant(
        "healed after the release",
        _QUORUM_BACKEND,
        "if not isinstance(result, NotOwned) and not contender.is_released:",
        "if not isinstance(result, NotOwned) and True:",
    ),
    SimulationMutant(
        "clocks run 3 % apart", {"faults": (), "rate_share": 0.03, "options": _HOLD_PAST_LONG_TTL}
    ),
    # The quorum guarantee assumes delayed restarts, so it must fail without them.
    SimulationMutant(
        "who lost its keys comes back at once", {"faults": ("crash_empty",), "restarts_early": True}
    ),
)
MUTANTS: Final = (
    *_SINGLE_SERVER_MUTANTS,
    *(
        one._replace(
            name=f"{world}: {one.name}",
            simulate_kwargs={**one.simulate_kwargs, f"is_{world}": True},
        )
        for world, ones in (("shared", _SHARED_LOCK_MUTANTS), ("quorum", _QUORUM_MUTANTS))
        for one in ones
    ),
)
