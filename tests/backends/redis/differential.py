"""Steps and a harness that compare the Redis model with a real server."""

from __future__ import annotations

import ast
import os
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar, Final, NamedTuple, Self, TypeAlias

import hiredis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from aiodlock.testing import LockServer
from tests.mutation.mutant import script_sources
from tests.support.internals import _keys, _tokens, compute_sha1
from tests.support.redis import model as model_module
from tests.support.redis.model import KeyDump, RedisModel, ServerError
from tests.support.redis.script_driver import (
    CLIENT_1,
    CLIENT_2,
    PREFIX,
    TOKEN_A,
    TOKEN_B,
    TOKEN_C,
    parse_client_id,
)

EXAMPLES: Final = int(os.environ.get("AIODLOCK_EXAMPLES", "150"))

NAMES: Final = [_keys.build_keys(PREFIX, name) for name in ("one", "other")]
KEY_TYPES: Final = ("lock", "fence", "queue", "alive")
TOKENS: Final = [TOKEN_A, TOKEN_B, TOKEN_C, f"{CLIENT_1}:2", f"{CLIENT_2}:2"]
CHANNEL_PREFIX: Final = _keys.build_channel_prefix(PREFIX).encode()
FUTURE_FENCING_TOKEN: Final = str(2**52).encode()

# Dumps all keys atomically. The TTLs and the time are read first, so that they are as close
# together as possible.
DUMP_SCRIPT: Final = b"""
local keys, lives, found = redis.call('KEYS', '*'), {}, {}
for n, key in ipairs(keys) do
  lives[n] = redis.call('PTTL', key)
end
local time = redis.call('TIME')
for n, key in ipairs(keys) do
  local kind = redis.call('TYPE', key).ok
  local value
  if kind == 'string' then
    value = redis.call('GET', key)
  elseif kind == 'zset' then
    value = redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
  else
    value = redis.call('LRANGE', key, 0, -1)
  end
  found[n] = {key, kind, lives[n], value}
end
return {time, found}
"""
TIME_COMMAND: Final = (b"TIME",)
CALLER: Final = b"caller"

KeyspaceDump: TypeAlias = Mapping[bytes, KeyDump]
Message: TypeAlias = tuple[bytes, bytes]
ScriptCall: TypeAlias = tuple[str, list[bytes], list[bytes]]


class ModelMismatchError(AssertionError):
    """The model and the server behaved differently."""


# Steps. Each step defines the commands for the server and the equivalent change to the model.


@dataclass(frozen=True)
class Step:
    """One step of a sequence. `name` is the index of its lock in `NAMES`."""

    name: int

    def key(self, kind: str) -> bytes:
        return bytes(getattr(NAMES[self.name], kind), "ascii")

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        """Return the commands to send to the server. Only the last reply is compared."""
        raise NotImplementedError

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        """Apply the step to the model and return the reply, or `...` to skip comparing it."""
        raise NotImplementedError


@dataclass(frozen=True)
class ScriptStep(Step):
    """A Lua script call. `ms_left_at` lists the reply items that are remaining TTLs."""

    ms_left_at: ClassVar[tuple[int, ...]] = ()

    def call(self, world: DifferentialHarness) -> ScriptCall:
        """Return the script's name, keys and arguments."""
        raise NotImplementedError

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        script, keys, args = self.call(world)
        sha = compute_sha1(world.texts[script]).encode()
        return [(b"EVALSHA", sha, b"%d" % len(keys), *keys, *args)]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        return model.run(*self.call(world))

    def keys(self) -> list[bytes]:
        return [self.key(kind) for kind in KEY_TYPES]

    def value_of(self, world: DifferentialHarness, token: str) -> bytes:
        """Return the lock's value if `token` holds the lock, otherwise the bare token."""
        value = world.value(self.key("lock")) or b""
        return value if value.startswith(token.encode() + b"/") else token.encode()


@dataclass(frozen=True)
class Acquire(ScriptStep):
    ms_left_at = (2,)
    token: str
    ttl_ms: int = 30_000
    alive_ms: int = 6_000

    def call(self, world: DifferentialHarness) -> ScriptCall:
        args = [self.token.encode(), b"%d" % self.ttl_ms, b"%d" % self.alive_ms, CHANNEL_PREFIX]
        return "acquire", self.keys(), args


@dataclass(frozen=True)
class Release(ScriptStep):
    token: str
    tombstone: bool = False
    by_other_client: bool = False

    def call(self, world: DifferentialHarness) -> ScriptCall:
        client = parse_client_id(TOKEN_A if self.by_other_client else self.token)
        tombstone = b"1" if self.tombstone else b"0"
        return (
            "release",
            self.keys(),
            [self.token.encode(), tombstone, CHANNEL_PREFIX, client.encode()],
        )


@dataclass(frozen=True)
class ReleaseWithCooldown(ScriptStep):
    """Releases the lock and starts a cooldown."""

    token: str
    life_ms: int = 10_000
    tombstone: bool = False

    def call(self, world: DifferentialHarness) -> ScriptCall:
        keys = [self.key("lock"), self.key("alive")][: 1 + self.tombstone]
        nobody = _tokens.make_cooldown_token(self.token).encode()
        return "release_with_cooldown", keys, [self.token.encode(), nobody, b"%d" % self.life_ms]


@dataclass(frozen=True)
class BreakLock(ScriptStep):
    """Releases any holder's lock by passing the whole stored value as the token."""

    def call(self, world: DifferentialHarness) -> ScriptCall:
        whole = world.value(self.key("lock")) or b"nothing"
        return "release", self.keys(), [whole, b"0", CHANNEL_PREFIX, b"nobody"]


@dataclass(frozen=True)
class Extend(ScriptStep):
    """Extends both locks in one call, with the stored value where `token` is the holder."""

    ms_left_at = (1, 3)
    token: str
    ttl_ms: int = 30_000
    stale: bool = False

    def call(self, world: DifferentialHarness) -> ScriptCall:
        values = []
        locks = [bytes(keys.lock, "ascii") for keys in (NAMES[self.name], NAMES[1 - self.name])]
        for lock in locks:
            value = world.value(lock)
            ours = value is not None and value.startswith(self.token.encode() + b"/")
            values.append(value if ours and not self.stale else self.token.encode() + b"/1")
        return "extend", locks, [b"%d" % self.ttl_ms, *(value or b"" for value in values)]


@dataclass(frozen=True)
class Confirm(ScriptStep):
    """Confirms a grant on a quorum node.

    The fencing token is the node's counter plus `above`. If `above` is None, no token is sent.
    """

    ms_left_at = (1,)
    token: str
    ttl_ms: int = 30_000
    above: int | None = 0

    def call(self, world: DifferentialHarness) -> ScriptCall:
        last = world.value(self.key("fence")) or b""
        counter = int(last) if last.isdigit() else 10
        fencing_token = b"0" if self.above is None else b"%d" % max(1, counter + self.above)
        keys = [self.key("lock"), self.key("fence")]
        return "confirm", keys, [self.token.encode(), b"%d" % self.ttl_ms, fencing_token]


@dataclass(frozen=True)
class Discard(ScriptStep):
    token: str

    def call(self, world: DifferentialHarness) -> ScriptCall:
        return "discard", [self.key("lock")], [self.token.encode()]


@dataclass(frozen=True)
class HandOver(ScriptStep):
    """Starts a hand-over, with the stored value if `token` is the holder."""

    token: str
    within_ms: int = 10_000

    def call(self, world: DifferentialHarness) -> ScriptCall:
        value = self.value_of(world, self.token)
        args = [value, value.replace(b"/", b"/0"), b"%d" % self.within_ms]
        return "hand_over", [self.key("lock")], args


@dataclass(frozen=True)
class Adopt(Acquire):
    """Adopts the lock if a hand-over is pending, otherwise tries an invalid ticket."""

    alive_ms: int = 0

    def call(self, world: DifferentialHarness) -> ScriptCall:
        _, keys, args = super().call(world)
        value = world.value(self.key("lock")) or b""
        return "adopt", keys, [*args, value if b"/0" in value else b"another"]


@dataclass(frozen=True)
class RunOnce(Acquire):
    def call(self, world: DifferentialHarness) -> ScriptCall:
        _, keys, args = super().call(world)
        return "run_once", [*keys, self.key("result")], args


@dataclass(frozen=True)
class StoreResult(ScriptStep):
    """Stores the result of a `once()` run, which succeeds if `token` is the holder."""

    token: str
    keep_ms: int = 10_000

    def call(self, world: DifferentialHarness) -> ScriptCall:
        value = self.value_of(world, self.token)
        args = [value, f"of {self.token}".encode(), b"%d" % self.keep_ms, CHANNEL_PREFIX]
        return "store_result", [self.key("lock"), self.key("queue"), self.key("result")], args


@dataclass(frozen=True)
class Inspect(ScriptStep):
    tells_queue: bool = True
    ms_left_at = (7,)  # For exclusive locks only; shared locks return absolute expiry times.

    def call(self, world: DifferentialHarness) -> ScriptCall:
        return "inspect", [*self.keys(), self.key("grants")], [b"%d" % self.tells_queue]


@dataclass(frozen=True)
class Probe(ScriptStep):
    """Runs the permission probe on its usual key or, to test more branches, on a lock key."""

    kind: str = "probe"

    def call(self, world: DifferentialHarness) -> ScriptCall:
        key = self.key("lock") + b":probe" if self.kind == "probe" else self.key(self.kind)
        return "probe", [key], [CHANNEL_PREFIX + b"me"]


@dataclass(frozen=True)
class ForeignSet(Step):
    """A SET by another application, with or without a TTL."""

    kind: str
    value: bytes
    px: int | None = None

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        life = () if self.px is None else (b"PX", b"%d" % self.px)
        return [(b"SET", self.key(self.kind), self.value, *life)]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        model.set(self.key(self.kind), self.value, px=self.px)
        return b"OK"


@dataclass(frozen=True)
class DeleteKey(Step):
    """A DEL by an operator, or an eviction."""

    kind: str

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        return [(b"DEL", self.key(self.kind))]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        return model.delete(self.key(self.kind))


@dataclass(frozen=True)
class SetWrongType(Step):
    """Replaces one of the lock's keys with a list."""

    kind: str

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        key = self.key(self.kind)
        return [(b"DEL", key), (b"RPUSH", key, b"item")]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        model.delete(self.key(self.kind))
        model.set_list(self.key(self.kind), b"item")
        return 1


@dataclass(frozen=True)
class AddMembers(Step):
    """Adds waiters or tombstones directly, to simulate a clock step or expired entries.

    Attributes:
        after_ms: The score in `alive`, relative to now. None adds no entry.
        place: The score in `queue`. None adds no entry.
        count: If nonzero, add this many members, each with a numeric suffix.
    """

    member: str
    after_ms: int | None
    place: int | None = None
    count: int = 0

    def scores(self, world: DifferentialHarness) -> list[tuple[bytes, dict[bytes, float]]]:
        names = [f"{self.member}{n}" for n in range(10_000, 10_000 + self.count)]
        members = [name.encode() for name in names or [self.member]]
        scores: list[tuple[bytes, dict[bytes, float]]] = []
        if self.after_ms is not None:
            until_ms = world.now_us // 1000 + self.after_ms
            scores.append((self.key("alive"), dict.fromkeys(members, until_ms)))
        if self.place is not None:
            scores.append((self.key("queue"), dict.fromkeys(members, self.place)))
        return scores

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        commands: list[tuple[bytes, ...]] = [(b"PING",)]
        for key, scores in self.scores(world):
            pairs = [part for member, score in scores.items() for part in (b"%d" % score, member)]
            commands.append((b"ZADD", key, *pairs))
        return commands

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        for key, scores in self.scores(world):
            with suppress(ServerError):
                model.zadd(key, scores)
        return ...


@dataclass(frozen=True)
class SetExpiry(Step):
    """Changes the TTL of a key."""

    kind: str
    life_ms: int

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        return [(b"PEXPIRE", self.key(self.kind), b"%d" % self.life_ms)]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        model.pexpire(self.key(self.kind), self.life_ms)
        return ...


@dataclass(frozen=True)
class Flush(Step):
    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        return [(b"FLUSHALL",)]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        model.flushall()
        return b"OK"


@dataclass(frozen=True)
class TogglePublish(Step):
    """Revokes or restores the permission to publish."""

    muted: bool

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        rule = b"resetchannels" if self.muted else b"allchannels"
        return [(b"ACL", b"SETUSER", CALLER, rule)]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        world.is_muted = self.muted
        return b"OK"


@dataclass(frozen=True)
class Sleep(Step):
    """Waits until all short TTLs have expired."""

    def commands(self, world: DifferentialHarness) -> list[tuple[bytes, ...]]:
        # BLPOP on an empty list waits on the server's clock.
        return [(b"BLPOP", b"nobody pushes here", b"0.2")]

    def apply(self, model: RedisModel, world: DifferentialHarness) -> object:
        return None


# Comparing the model with the server.


class ServerObservation(NamedTuple):
    """The effects of a step on the server, with the server's time in microseconds."""

    before_us: int
    after_us: int
    reply: object
    messages: list[Message]
    keys: KeyspaceDump
    keys_us: int

    @property
    def slack_ms(self) -> int:
        return self.after_us // 1000 - self.before_us // 1000

    def instants(self) -> Iterator[int]:
        """Yield the times at which the script may have read the clock, most likely first."""
        for number in _extract_numbers(self.reply, self.keys):
            if self.before_us <= number <= self.after_us:
                yield int(number)
        yield self.before_us
        yield from range((self.before_us // 1000 + 1) * 1000, self.after_us, 1000)
        yield self.after_us


class DifferentialHarness:
    """Runs the same steps on a server and on the model, and compares the results."""

    module: ClassVar[ModuleType] = model_module
    model: ClassVar[str] = "RedisModel"

    def __init__(self, server: LockServer) -> None:
        self.texts = script_sources()
        self.now_us = 0
        self.is_muted = False
        self.runs = 0
        self.steps = 0
        self.branches = BranchCoverage(self.module)
        self._keys: KeyspaceDump = {}
        self._said: list[Message] = []
        self._model_us = 0
        make = getattr(self.branches.twin, self.model)
        self._model: RedisModel = make(lambda: self._model_us, self._publish)
        self._ear = RawConnection(server.port)
        self._line = RawConnection(server.port)

    def __enter__(self) -> Self:
        self._ear.ask((b"PSUBSCRIBE", b"*"))
        user = (b"ACL", b"SETUSER", CALLER, b"on", b"nopass", b"~*", b"+@all", b"allchannels")
        loads = [(b"SCRIPT", b"LOAD", text.encode()) for text in self.texts.values()]
        self._line.ask(user, (b"AUTH", CALLER, b"any"), *loads)
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._line.ask((b"ACL", b"DELUSER", CALLER))
        self._line.close()
        self._ear.close()

    def run(self, sequence: Sequence[Step]) -> None:
        """Run `sequence` on an empty database.

        Raises:
            ModelMismatchError: The model and the server differed after a step.
        """
        self.runs += 1
        for step in (Flush(0), TogglePublish(0, muted=False), *sequence):
            self._take(step)

    def value(self, lock: bytes) -> bytes | None:
        """Return the string value of a key after the last step, if it has one."""
        kept = self._keys.get(lock)
        return kept.value if kept is not None and isinstance(kept.value, bytes) else None

    def _take(self, step: Step) -> None:
        seen = self._on_server(step)
        told: list[str] = []
        for now_us in seen.instants():
            problem = self._problem(step, now_us, seen)
            if problem is None:
                break
            told.append(problem)
        else:
            raise ModelMismatchError(f"{step}\n{told[0]}")
        self.branches.confirm()
        self.steps += 1
        self._keys, self.now_us = seen.keys, seen.keys_us

    def _on_server(self, step: Step) -> ServerObservation:
        before, *replies, after = self._line.ask(TIME_COMMAND, *step.commands(self), TIME_COMMAND)
        keys, keys_us = self._picture()
        return ServerObservation(
            _to_microseconds(before),
            _to_microseconds(after),
            replies[-1],
            self._heard(),
            keys,
            keys_us,
        )

    def _heard(self) -> list[Message]:
        """Return the messages published so far, which all arrive before the reply to a PING."""
        self._ear.send((b"PING",))
        heard: list[Message] = []
        while (said := self._ear.read())[0] != b"pong":
            heard.append((said[2], said[3]))
        return heard

    def _picture(self) -> tuple[KeyspaceDump, int]:
        """Dump all keys, retrying until it takes under 1 ms so that expiry times are exact."""
        for _ in range(1000):
            before, (time, found) = self._line.ask(TIME_COMMAND, (b"EVAL", DUMP_SCRIPT, b"0"))
            now_us = _to_microseconds(time)
            if now_us // 1000 == _to_microseconds(before) // 1000:
                return _parse_dump(found, now_us // 1000), now_us
        raise AssertionError("the server never answers within a millisecond")

    def _problem(self, step: Step, now_us: int, seen: ServerObservation) -> str | None:
        """Run the step on the model at `now_us` and describe the first mismatch, if any."""
        self._said.clear()
        self.branches.forget()
        self._model.load(self._keys)
        self._model_us = now_us
        try:
            reply = step.apply(self._model, self)
        except ServerError as error:
            reply = error
        self._model_us = seen.keys_us
        keys = self._model.dump()
        if not _replies_match(step, reply, seen):
            return f"the model answers {reply}, the server {seen.reply!r}"
        if self._said != seen.messages:
            return f"the model publishes {self._said}, the server {seen.messages}"
        for key in {*keys, *seen.keys}:
            if not _keys_match(keys.get(key), seen.keys.get(key), seen):
                return f"{key!r}: model {keys.get(key)}, server {seen.keys.get(key)}"
        return None

    def _publish(self, channel: bytes, text: bytes) -> None:
        if self.is_muted:
            raise ServerError("NOPERM")
        self._said.append((channel, text))


def _replies_match(step: Step, expected: object, seen: ServerObservation) -> bool:
    """Return whether the replies match. TTLs may differ by the duration of the call."""
    if expected is ...:
        return True
    if not isinstance(expected, list):
        return _values_match(expected, seen.reply)
    if not isinstance(seen.reply, list) or len(expected) != len(seen.reply):
        return False
    if isinstance(step, Probe):
        return bool(expected[0]) == bool(seen.reply[0])  # Error texts differ between servers.
    left = step.ms_left_at if isinstance(step, ScriptStep) else ()
    return all(
        _values_match(ours, theirs) or (at in left and _is_near(ours, theirs, seen.slack_ms))
        for at, (ours, theirs) in enumerate(zip(expected, seen.reply, strict=True))
    )


def _values_match(ours: object, theirs: object) -> bool:
    if isinstance(ours, ServerError):  # Redis 6.2 and 7 add their own text around the error.
        return isinstance(theirs, hiredis.ReplyError) and str(ours) in str(theirs)
    return ours == theirs


def _is_near(ours: object, theirs: object, slack_ms: int) -> bool:
    if not (isinstance(ours, int) and isinstance(theirs, int)):
        return False
    return min(ours, theirs) >= 0 and abs(ours - theirs) <= slack_ms


def _keys_match(ours: KeyDump | None, theirs: KeyDump | None, seen: ServerObservation) -> bool:
    """Return whether two dumps of a key match. The key may have just expired on one side."""
    if ours is None or theirs is None:
        kept = ours or theirs
        assert kept is not None
        return (
            kept.expires_at_ms is not None
            and kept.expires_at_ms - seen.slack_ms <= seen.keys_us // 1000
        )
    if ours.value != theirs.value or (ours.expires_at_ms is None) != (theirs.expires_at_ms is None):
        return False
    if ours.expires_at_ms is None or theirs.expires_at_ms is None:
        return True
    return abs(ours.expires_at_ms - theirs.expires_at_ms) <= seen.slack_ms


class RawConnection:
    """A minimal Redis connection that avoids redis-py's processing of replies."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._reader = hiredis.Reader()

    def ask(self, *commands: tuple[bytes, ...]) -> list[Any]:
        """Pipeline the commands and return their replies, including errors."""
        self.send(*commands)
        return [self.read() for _ in commands]

    def send(self, *commands: tuple[bytes, ...]) -> None:
        # The hiredis type stubs allow only one-element tuples.
        packed = [hiredis.pack_command(command) for command in commands]  # type: ignore[arg-type]
        self._socket.sendall(b"".join(packed))

    def read(self) -> Any:
        while (reply := self._reader.gets()) is False:
            data = self._socket.recv(65_536)
            assert data, "the server has closed the connection"
            self._reader.feed(data)
        return reply

    def close(self) -> None:
        self._socket.close()


def _to_microseconds(time: Sequence[bytes]) -> int:
    return int(time[0]) * 1_000_000 + int(time[1])


def _parse_dump(found: Sequence[Any], now_ms: int) -> KeyspaceDump:
    return {
        key: KeyDump(_parse_value(kind, value), None if ttl_ms == -1 else now_ms + ttl_ms)
        for key, kind, ttl_ms, value in found
    }


def _parse_value(kind: bytes, value: Any) -> Any:
    if kind == b"string":
        return value
    if kind == b"list":
        return tuple(value)
    return tuple(zip(value[::2], map(float, value[1::2]), strict=True))


def _extract_numbers(reply: object, keys: KeyspaceDump) -> Iterator[float]:
    """Yield the numbers in the reply and the keys that may be timestamps of the call."""
    for item in reply if isinstance(reply, list) else ():
        if isinstance(item, int):
            yield item
    for kept in keys.values():
        if isinstance(kept.value, bytes):
            if kept.value.isdigit():
                yield int(kept.value)
        else:
            yield from (entry[1] for entry in kept.value if isinstance(entry, tuple))


class BranchCoverage:
    """Records which branches of a module are taken, using `twin`, an instrumented copy."""

    def __init__(self, module: ModuleType) -> None:
        file = str(module.__file__)
        source = Path(file).read_text()
        marker = _BranchInstrumenter(source)
        tree = ast.fix_missing_locations(marker.visit(ast.parse(source)))
        self._places = marker.places
        self._new: set[tuple[int, bool]] = set()
        self._went: set[tuple[int, bool]] = set()
        self.twin: Any = ModuleType(module.__name__)
        vars(self.twin).update(_went=self._note, _each=self._each)
        exec(compile(tree, file, "exec"), vars(self.twin))
        vars(self.twin)["ServerError"] = ServerError  # Callers catch the original class.

    def forget(self) -> None:
        """Discard the branches recorded since the last call."""
        self._new.clear()

    def confirm(self) -> None:
        """Count the branches recorded since `forget()` as verified against the server."""
        self._went |= self._new

    @property
    def missed(self) -> list[str]:
        """The branches that were never verified. A loop counts as False when it ends."""
        return [
            f"{place} is never {way}"
            for number, place in enumerate(self._places)
            for way in (True, False)
            if (number, way) not in self._went
        ]

    def _note(self, number: int, value: Any) -> Any:
        self._new.add((number, bool(value)))
        return value

    def _each(self, number: int, items: Iterable[Any]) -> Iterator[Any]:
        for item in items:
            self._note(number, True)
            yield item
        self._note(number, False)


class _BranchInstrumenter(ast.NodeTransformer):
    """Wraps every condition and loop, except in assertions, in a call that records it."""

    def __init__(self, source: str) -> None:
        self.places: list[str] = []
        self._source = source

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        return node

    def generic_visit(self, node: ast.AST) -> ast.AST:
        super().generic_visit(node)
        match node:
            case ast.If() | ast.IfExp() | ast.While():
                node.test = self._marked("_went", node.test)
            case ast.BoolOp():  # The last operand does not cause a branch.
                node.values[:-1] = [self._marked("_went", value) for value in node.values[:-1]]
            case ast.comprehension():
                node.ifs = [self._marked("_went", test) for test in node.ifs]
            case ast.For():
                node.iter = self._marked("_each", node.iter)
        return node

    def _marked(self, how: str, node: ast.expr) -> ast.expr:
        self.places.append(f"line {node.lineno}: {ast.get_source_segment(self._source, node)}")
        number = ast.Constant(len(self.places) - 1)
        return ast.copy_location(ast.Call(ast.Name(how, ast.Load()), [number, node], []), node)


# Hypothesis strategies.

name_indexes = st.sampled_from([0, 0, 0, 1])
owner_tokens = st.sampled_from(TOKENS)
key_types = st.sampled_from(KEY_TYPES)
lock_ttls_ms = st.sampled_from([30_000, 10_000, 150])
member_offsets_ms = st.sampled_from([-1_000, 0, 3_000, 3_600_000, None])
key_ttls_ms = st.sampled_from([None, 10_000, 150])
LOCK_VALUES: Final = [
    b"foreign",
    b"",
    b"/7",
    *(t.encode() + end for t in (TOKEN_A, TOKEN_C) for end in (b"", b"/", b"/x", b"/8")),
]
FENCE_VALUES: Final = [b"abc", b"", b"0", b"-5", b"12.5", b"7", FUTURE_FENCING_TOKEN]


def weighted(*choices: tuple[int, st.SearchStrategy[Step]]) -> st.SearchStrategy[Step]:
    """Choose among strategies by weight. `st.one_of` cannot, because it ignores duplicates."""
    pool = [choice for weight, choice in choices for _ in range(weight)]
    return st.sampled_from(pool).flatmap(lambda choice: choice)


steps = weighted(
    (
        30,
        st.builds(
            Acquire,
            name_indexes,
            owner_tokens,
            lock_ttls_ms,
            st.sampled_from([6_000, 6_000, 1_000, 150, 0]),
        ),
    ),
    (
        15,
        st.builds(
            Release,
            name_indexes,
            owner_tokens,
            st.sampled_from([False, False, True]),
            st.booleans(),
        ),
    ),
    (
        6,
        st.builds(
            Extend, name_indexes, owner_tokens, lock_ttls_ms, st.sampled_from([False, False, True])
        ),
    ),
    (
        5,
        st.builds(
            ReleaseWithCooldown,
            name_indexes,
            owner_tokens,
            lock_ttls_ms,
            st.sampled_from([False, False, True]),
        ),
    ),
    (
        6,
        st.builds(
            Confirm,
            name_indexes,
            owner_tokens,
            lock_ttls_ms,
            st.sampled_from([-7, -1, 0, 1, 7, None]),
        ),
    ),
    (3, st.builds(HandOver, name_indexes, owner_tokens, lock_ttls_ms)),
    (3, st.builds(Adopt, name_indexes, owner_tokens, lock_ttls_ms)),
    (3, st.builds(RunOnce, name_indexes, owner_tokens, lock_ttls_ms)),
    (3, st.builds(StoreResult, name_indexes, owner_tokens, lock_ttls_ms)),
    (2, st.builds(BreakLock, name_indexes)),
    (2, st.builds(Discard, name_indexes, owner_tokens)),
    (1, st.builds(Inspect, name_indexes, st.booleans())),
    (1, st.builds(Probe, name_indexes, st.sampled_from(["probe", "probe", "lock", "queue"]))),
    # Interference by other clients and by the server.
    (1, st.builds(TogglePublish, name_indexes, st.booleans())),
    (
        2,
        st.builds(
            ForeignSet, name_indexes, st.just("lock"), st.sampled_from(LOCK_VALUES), key_ttls_ms
        ),
    ),
    (
        2,
        st.builds(
            ForeignSet, name_indexes, st.just("fence"), st.sampled_from(FENCE_VALUES), key_ttls_ms
        ),
    ),
    (5, st.builds(DeleteKey, name_indexes, key_types)),
    (2, st.builds(SetWrongType, name_indexes, key_types)),
    (
        2,
        st.builds(
            AddMembers,
            name_indexes,
            owner_tokens,
            member_offsets_ms,
            st.sampled_from([None, 5, 2**52]),
        ),
    ),
    (1, st.builds(AddMembers, name_indexes, owner_tokens.map("!{}".format), member_offsets_ms)),
    (2, st.builds(SetExpiry, name_indexes, key_types, st.sampled_from([60_000, 100]))),
)
rare_steps = weighted(
    (1, st.builds(Sleep, name_indexes)),
    (1, st.builds(Flush, name_indexes)),
    (1, st.sampled_from([AddMembers(0, f"{CLIENT_2}:", -1, 1, count) for count in (49, 50, 51)])),
    (6, steps),
)
half_sequences = st.lists(steps, min_size=10, max_size=30)
sequences = st.builds(
    lambda *parts: [*parts[0], parts[1], *parts[2]], half_sequences, rare_steps, half_sequences
)


def check_random_sequences(
    world: DifferentialHarness, sequences: st.SearchStrategy[list[Step]]
) -> None:
    """Compare the model with the server on `EXAMPLES` random sequences.

    Raises:
        ModelMismatchError: A sequence behaved differently. Hypothesis shrinks it first.
    """

    @settings(
        max_examples=EXAMPLES,
        deadline=None,
        database=None,
        report_multiple_bugs=False,
        phases=[Phase.generate, Phase.shrink],
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
    )
    @given(sequences)
    def agree(sequence: list[Step]) -> None:
        world.run(sequence)

    agree()
    print(f"{world.runs} sequences, {world.steps} calls and steps")
