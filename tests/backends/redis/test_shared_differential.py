"""The scripts of names that several may hold: the same random calls on a real server and the model.

How it is done, and how long a run is, says `test_differential`.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from types import ModuleType
from typing import ClassVar, Final

import pytest
from hypothesis import strategies as st

from aiodlock.testing import LockServer
from tests.backends.redis.test_differential import (
    AHEAD,
    FENCES,
    INBOXES,
    Add,
    Call,
    Delete,
    Expire,
    Inspect,
    Mute,
    Script,
    Set,
    Sleep,
    Step,
    World,
    WrongType,
    agree_by_chance,
    weighted,
)
from tests.support.redis import shared_model
from tests.support.redis.model import Model
from tests.support.redis.script_driver import ONE, OTHER, THIRD, client_id

pytestmark = pytest.mark.deep

R1, R2, R3 = f"{ONE}:1r", f"{OTHER}:1r", f"{ONE}:12r"
W1, W2 = f"{ONE}:2w", f"{THIRD}:2w"
S1, S2, S3 = f"{ONE}:3s1", f"{OTHER}:3s2", f"{THIRD}:3s2"
PLAIN = f"{ONE}:7"
READERS: Final = [R1, R2, R3, W1, W2]
T1, T2 = f"{THIRD}:4s3", f"{OTHER}:5s3"
SEMAPHORES: Final = [S1, S2, S3, f"{ONE}:33s2", T1]
KINDS: Final = ("lock", "fence", "queue", "alive", "grants")


class SharedWorld(World):
    """A server and a model that knows these scripts too."""

    module: ClassVar[ModuleType] = shared_model
    model = "SharedModel"

    def fencing_token(self, grants: bytes, token: str) -> int:
        """What *token* was granted, as far as stood there after the last step."""
        kept = self._keys.get(grants)
        for item in kept.value if kept is not None else ():
            if isinstance(item, tuple) and item[0] == token.encode():
                return int(item[1])
        return 1


@dataclass(frozen=True)
class Share(Script):
    def keys(self) -> list[bytes]:
        return [self.key(kind) for kind in KINDS]


@dataclass(frozen=True)
class Acquire(Share):
    token: str
    ttl_ms: int = 30_000
    alive_ms: int = 6_000
    reads: bool = False

    def call(self, world: World) -> Call:
        args = [self.token.encode(), b"%d" % self.ttl_ms, b"%d" % self.alive_ms, INBOXES]
        return "shared_acquire", self.keys(), [*args, b"r"] if self.reads else args


@dataclass(frozen=True)
class Members(Step):
    """A sorted set of somebody else's stands in the lock's key."""

    members: tuple[bytes, ...]
    score: int

    def commands(self, world: World) -> list[tuple[bytes, ...]]:
        pairs = [part for member in self.members for part in (b"%d" % self.score, member)]
        return [(b"ZADD", self.key("lock"), *pairs)]

    def apply(self, model: Model, world: World) -> object:
        model.zadd(self.key("lock"), dict.fromkeys(self.members, self.score))
        return ...


@dataclass(frozen=True)
class Release(Share):
    token: str
    how: bytes = b"0"
    by_other_client: bool = False

    def call(self, world: World) -> Call:
        client = client_id(R1 if self.by_other_client else self.token)
        args = [self.token.encode(), self.how, INBOXES, client.encode()]
        return "shared_release", self.keys(), args


@dataclass(frozen=True)
class Extend(Share):
    token: str
    ttl_ms: int = 30_000
    stale: bool = False

    def call(self, world: World) -> Call:
        assert isinstance(world, SharedWorld)
        fencing_token = world.fencing_token(self.key("grants"), self.token) - self.stale
        args = [self.token.encode(), b"%d" % self.ttl_ms, b"%d" % fencing_token]
        return "shared_extend", [self.key("lock"), self.key("grants")], args


@dataclass(frozen=True)
class Confirm(Share):
    token: str
    ttl_ms: int = 30_000
    more: int = 0
    reads: bool = False

    def call(self, world: World) -> Call:
        assert isinstance(world, SharedWorld)
        own = world.fencing_token(self.key("grants"), self.token)
        fencing_token = own + self.more if self.more >= 0 else 0
        args = [self.token, str(self.ttl_ms), str(fencing_token), str(int(self.reads))]
        keys = [self.key("lock"), self.key("fence"), self.key("grants")]
        return "shared_confirm", keys, [arg.encode() for arg in args]


@dataclass(frozen=True)
class Discard(Share):
    token: str

    def call(self, world: World) -> Call:
        return "shared_discard", [self.key("lock")], [self.token.encode()]


name = st.sampled_from([0, 0, 0, 1])
kind = st.sampled_from(KINDS)
ttl_ms = st.sampled_from([30_000, 10_000, 150])
lives = st.sampled_from([-1_000, 0, 3_000, 3_600_000, None])


def steps_of(tokens: list[str]) -> st.SearchStrategy[Step]:
    """Mostly of one kind of token, among what strangers and the world do."""
    token = st.sampled_from(tokens)
    any_token = st.sampled_from([*READERS, *SEMAPHORES])
    how = st.sampled_from([b"0", b"0", b"0", b"1", b"r"])
    return weighted(
        (30, st.builds(Acquire, name, token, ttl_ms, st.sampled_from([6_000, 6_000, 150, 0]))),
        (18, st.builds(Release, name, token, how, st.booleans())),
        (5, st.builds(Extend, name, token, ttl_ms, st.sampled_from([False, False, True]))),
        (3, st.builds(Confirm, name, token, ttl_ms, st.sampled_from([-1, 0, 5]), st.booleans())),
        (2, st.builds(Discard, name, token)),
        (2, st.builds(Inspect, name, st.booleans())),
        (2, st.builds(Acquire, name, any_token)),
        (2, st.builds(Acquire, name, st.just(W1), ttl_ms, st.just(0), st.just(True))),
        (1, st.builds(Mute, name, st.booleans())),
        (1, st.builds(Set, name, st.just("lock"), st.just(b"foreign"), st.just(150))),
        (2, st.builds(Set, name, st.just("fence"), st.sampled_from(FENCES), st.just(10_000))),
        (5, st.builds(Delete, name, kind)),
        (2, st.builds(WrongType, name, kind)),
        (2, st.builds(Add, name, token, lives, st.sampled_from([None, 5, 2**52]))),
        (1, st.builds(Add, name, st.just(PLAIN), lives, st.sampled_from([None, 5, 2**52]))),
        (1, st.builds(Add, name, token.map("!{}".format), lives)),
        (2, st.builds(Expire, name, kind, st.sampled_from([60_000, 100]))),
        (1, st.builds(Sleep, name)),
    )


MANY_TOKENS = [f"{ONE}:{n}s20" for n in range(60, 72)]
MANY = [Acquire(0, token) for token in MANY_TOKENS]
# Beside so many permits that the strictest is noted.
LARGE = [*MANY_TOKENS[:3], f"{OTHER}:80s20", f"{THIRD}:81s13", f"{OTHER}:82s12"]

halves = st.sampled_from([([], READERS), ([], SEMAPHORES), (MANY, LARGE)]).flatmap(
    lambda kind: st.lists(steps_of(kind[1]), min_size=10, max_size=40).map(
        lambda steps: [*kind[0], *steps]
    )
)

DEAD_W, DEAD_S = f"{OTHER}:1", f"{OTHER}:1s"
OPEN = [f"{THIRD}:{n}r" for n in (20, 21, 22)]
CROWD = [Acquire(0, f"{OTHER}:{n}r") for n in range(100, 121)]
ENDED = tuple(f"{ONE}:{n}s200".encode() for n in range(100, 150))
FULL = [Acquire(0, f"{ONE}:{n}s12") for n in range(60, 72)]


def polls(*tokens: str) -> list[Step]:
    return [Acquire(0, token) for token in tokens]


BY_HAND: Final[dict[str, list[list[Step]]]] = {
    "readers and writers": [
        [*polls(R1, R2, W1, R3, W2), Inspect(0)],
        [*polls(W1, R1, R2, R3, W2), Release(0, W1), Inspect(0)],
        [*polls(W1, R1, R2, R3), Mute(0, True), Release(0, W1), Acquire(0, R1)],
        [*polls(R1, W1, R2, *OPEN), Release(0, W1), Inspect(0)],
        [*polls(R1, W1), Release(0, R1, by_other_client=True), Extend(0, W1)],
        [Acquire(0, R1, alive_ms=0), Acquire(0, W1, alive_ms=0), Acquire(0, R2, alive_ms=0)],
    ],
    "room found by a poll": [
        [*polls(W1, R1, R2, R3), Delete(0, "lock"), Acquire(0, R2), Inspect(0)],
        [*polls(W1, R1, R2), Delete(0, "lock"), *polls(W2, W1)],
        [*polls(W1, R1), Delete(0, "lock"), Acquire(0, R2, alive_ms=0)],
        [*polls(W1, R1, R2), Mute(0, True), Delete(0, "lock"), Acquire(0, R2)],
        [*polls(W1, R1), Acquire(0, R2, 30_000, 150), Release(0, W1), Inspect(0)],
    ],
    "writers that read": [
        [*polls(W1, R1, R2, W2), Release(0, W1, b"r"), Inspect(0), Release(0, W1)],
        [Acquire(0, W1), Release(0, W1, b"r"), *polls(R1, W2), Extend(0, W1, 60_000)],
        [*polls(W1, W2), Release(0, W2, b"r"), Release(0, R1, b"r"), Inspect(0)],
        [*polls(W1, R1), Delete(0, "grants"), Release(0, W1, b"r"), Inspect(0)],
        [*polls(W1, R1), WrongType(0, "grants"), Release(0, W1, b"r")],
        [Acquire(0, W1, reads=True), *polls(R1, W2), Inspect(0)],
        [Acquire(0, W1, reads=True), Release(0, W1), Inspect(0)],
        [Acquire(0, R1), Acquire(0, W1, 30_000, 0, True), Inspect(0), Acquire(0, W2)],
        [Acquire(0, W2), Acquire(0, W1, reads=True), Release(0, W2), Acquire(0, W1, reads=True)],
    ],
    "permits": [
        [*(Acquire(0, t) for t in SEMAPHORES), Release(0, S1), Inspect(0), Acquire(0, S1)],
        [*(Acquire(0, t) for t in SEMAPHORES[1:]), Release(0, S2), Release(0, S3), Inspect(0)],
        [*polls(S2, S3, SEMAPHORES[4], S1), Release(0, S2), Release(0, S3)],
        # The one that ends first bears more than another inside does.
        [Acquire(0, T1, 10_000), *polls(S2, T2, S1), Release(0, S1), Inspect(0)],
    ],
    "another kind": [
        [*polls(R1, S1), Release(0, S1, b"1"), Acquire(0, S1), Inspect(0)],
        [*polls(S1, W1, S2), Release(0, W1), Release(0, R1, b"r")],
        [*polls(W1, R1), Delete(0, "lock"), Acquire(0, S1), Release(0, S1, b"1")],
        [Add(0, PLAIN, 3_000, 5), *polls(R1), Release(0, R1), Delete(0, "queue"), *polls(R1)],
        [Acquire(0, R1), Add(0, PLAIN, 3_000, 5), Acquire(0, R2), Release(0, R1), Inspect(0)],
        [Set(0, "lock", b"foreign"), Acquire(0, R1), Inspect(0), Release(0, R1), Discard(0, R1)],
        [*polls(R1, W1), Add(0, PLAIN, 3_000, 2**52), Release(0, R1), Release(0, W1)],
        [*polls(W1, R1), Add(0, PLAIN, 3_000, 2**52), Delete(0, "lock"), Acquire(0, R1)],
        [Add(0, PLAIN, -1, 5), Acquire(0, R1), Inspect(0)],
        [Members(0, (b"other",), 5), *polls(R1), Inspect(0), Release(0, R1, b"1"), Extend(0, R1)],
    ],
    "asked again, or evicted": [
        [Acquire(0, R1), Acquire(0, R1, 10_000), Acquire(0, R1, 60_000), Extend(0, R1, 10_000)],
        [*polls(R1), Extend(0, R1, stale=True), Extend(0, R2), Extend(0, R1, 60_000), Inspect(0)],
        [Acquire(0, R1), Delete(0, "grants"), Extend(0, R1), Acquire(0, R1), Inspect(0)],
        [Acquire(0, W1), Delete(0, "grants"), Acquire(0, W1), Inspect(0)],
        [Acquire(0, R1), Delete(0, "grants"), Extend(0, R1, stale=True)],  # By the number 0.
        [Acquire(0, R1, 60_000), Acquire(0, R2, 10_000), Extend(0, R2), Confirm(0, R2, 40_000)],
        [*polls(R1, R2), Delete(0, "grants"), Inspect(0), Acquire(0, R2)],
        [Acquire(0, R1), Delete(0, "lock"), Acquire(0, R2), Inspect(0), Acquire(0, R1)],
        [*polls(R1, W1), Delete(0, "fence"), Acquire(0, W1), Release(0, R1)],
        [*polls(W1, R1), Add(0, R1, None, 5), Release(0, W1), Add(0, R1, 9, 5), Acquire(0, R1)],
    ],
    "on a node of a quorum": [
        [Acquire(0, W1), Confirm(0, W1, 60_000, 5, True), Acquire(0, R1), Confirm(0, R1, 10, 0)],
        [Acquire(0, W1), Confirm(0, R1), Confirm(0, W1, 10, -1), Confirm(1, W1), Acquire(0, W1)],
        [Acquire(0, W1), Delete(0, "grants"), Confirm(0, W1), Inspect(0)],
        [*polls(R1, R2), Confirm(0, R1), Acquire(0, R3)],
    ],
    "dead waiters": [  # As many as one call takes out of the queue, and one more.
        [*polls(R1, W1, R2, R3), Add(0, W1, -1), Acquire(0, R3), Inspect(0)],
        [*polls(R1, W1, R2), Add(0, W1, -1), Release(0, R2, b"0"), Inspect(0)],
        [*polls(R1, W1, R2), Add(0, W1, -1), Acquire(0, W1), Inspect(0)],
        [Acquire(0, W1), Add(0, DEAD_W, -1, 1, 21), Release(0, W1), Inspect(0), Acquire(0, W2)],
        [Acquire(0, S1), Add(0, DEAD_S, -1, 1, 21), Delete(0, "lock"), Acquire(0, S2, alive_ms=0)],
        [Acquire(0, S1), Add(0, DEAD_S, -1, 1, 20), Acquire(0, S2), Release(0, S2), Inspect(0)],
    ],
    "more than one call lets in": [  # The newest is told to go on, by message or by reply.
        [Acquire(0, W1), *CROWD, Release(0, W1), Acquire(0, R3)],
        [Acquire(0, W1), *CROWD, Acquire(0, R3), Release(0, W1), Acquire(0, R3)],
        [Acquire(0, W1), *CROWD[:19], *polls(R3, R2), Delete(0, "lock"), *polls(R3, R3)],
    ],
    "more than one call drops": [
        *(
            [*polls(S3, S1), ended, *polls(T1), ended, Release(0, T2), Release(0, S3)]
            for ended in (Members(0, ENDED[:49], 5), Members(0, ENDED, 5))
        ),
        [Add(0, DEAD_W, -1, 1, 21), *polls(S2, S2)],
    ],
    "more than one look tells": [
        [Members(0, tuple(f"{ONE}:{n}s300".encode() for n in range(201)), 2**42), Inspect(0)],
        [Add(0, f"{OTHER}:1", 3_000, 1, 101), Inspect(0), Inspect(0, tells_queue=False)],
    ],
    "many permits": [  # Who is the strictest is noted, until it leaves or somebody enters unnoted.
        [*MANY, Acquire(0, T1), Inspect(0), Release(0, MANY_TOKENS[3]), Acquire(0, f"{ONE}:9s12")],
        [*MANY, Acquire(0, f"{ONE}:9s13"), *(Acquire(0, f"{ONE}:{n}s20") for n in (80, 81, 82)),
         Release(0, f"{ONE}:9s13"), Acquire(0, f"{ONE}:81s20"), Inspect(0)],
        [*MANY, Acquire(0, f"{ONE}:9s13"), Set(0, "fence", b"7", 9_000), Acquire(0, f"{ONE}:80s20"),
         Acquire(0, f"{ONE}:81s20"), Release(0, f"{ONE}:9s13"), Acquire(0, f"{ONE}:81s20")],
        [*MANY, Acquire(0, f"{ONE}:9s13"), Acquire(0, f"{ONE}:80s20"), Acquire(0, f"{ONE}:81s20"),
         Discard(0, f"{ONE}:9s13"), Acquire(0, f"{ONE}:80s20")],
        [*MANY, Release(0, MANY_TOKENS[0]), Acquire(0, f"{ONE}:80s20")],
        [*FULL, Acquire(0, f"{ONE}:80s12"), Members(0, (f"{ONE}:9s11".encode(),), 2**42),
         Set(0, "fence", b"7", 9_000), Release(0, f"{ONE}:60s12"), Release(0, f"{ONE}:61s12")],
        [*CROWD[:12], Release(0, S1), *polls(S1, R2), Release(0, S1, b"1")],
        [*FULL, Acquire(0, f"{ONE}:80s11"), Acquire(0, f"{ONE}:81s12"), Release(0, f"{ONE}:60s12"),
         Release(0, f"{ONE}:61s12")],
        [*MANY, Acquire(0, f"{ONE}:9s13"), Delete(0, "grants"), Acquire(0, f"{ONE}:80s20")],
        [*MANY, Acquire(0, W1), Release(0, W1), Release(0, R1), Acquire(0, S1), Release(0, S1)],
    ],
    "tombstones": [
        [Release(0, R1, b"1"), *polls(R1, R2), Add(0, f"!{R1}", -1), Acquire(0, R1)],
        [Add(0, "!x:y:", -1, None, 1_001), *polls(R1, W1, W1)],
        [Acquire(0, W1), Release(0, R1, b"1"), *polls(R2, R3)],
        # One that holds, and is queued too, as after a failover: it is not granted again.
        [Acquire(0, S3), Add(0, S3, 3_000, 5), Acquire(0, S2), Inspect(0)],
        [*polls(R1, R2), Add(0, R1, 3_000, 5), Release(0, R2), Inspect(0)],
    ],
    "stepped clocks": [
        [*polls(R1, W1), Add(0, W1, 3_600_000, 2**52), Acquire(0, W2)],
        [*polls(R1, W1), Delete(0, "alive"), Acquire(0, R2, alive_ms=0)],
        [*polls(R1, W1, R2), Delete(0, "alive"), Release(0, R2), Inspect(0)],
        [*polls(W1, R1, W2), Delete(0, "alive"), Delete(0, "lock"), Acquire(0, R1)],
    ],
    "fencing tokens": [
        *([Set(0, "fence", last), *polls(R1, W1), Release(0, R1)] for last in FENCES),
        [Set(0, "fence", AHEAD), *polls(W1, R1, R2, R3), Release(0, W1)],
    ],
    "keys of another type": [
        *([*polls(R1, W1), WrongType(0, kind), Release(0, R1)] for kind in KINDS),
        *(
            [*polls(R1, W1), WrongType(0, kind), Acquire(0, W1), Release(0, W1, b"1")]
            for kind in KINDS
        ),
        *([WrongType(0, kind), Acquire(0, R1), Release(0, R1), Extend(0, R1)] for kind in KINDS),
        *([Acquire(0, W1), WrongType(0, kind), Confirm(0, W1), Inspect(0)] for kind in KINDS),
    ],
    "lives that end": [
        [Acquire(0, R1, 150), *polls(R2, W1), Sleep(0), Inspect(0), Acquire(0, W2)],
        [Acquire(0, R1, 150), *polls(R2), Sleep(0), Extend(0, R1), Confirm(0, R1), Release(0, R1)],
        [Acquire(0, S1, 150), Acquire(0, R1, 9, 0), Acquire(0, S2, 150), Sleep(0), Inspect(0)],
        [Acquire(0, S3), Acquire(0, S2, 150), Acquire(0, S1), Sleep(0), Release(0, S2, b"r")],
        [Acquire(0, R1, 150), Acquire(0, R2), Sleep(0), Acquire(0, R1), Inspect(0)],
        [Acquire(0, W1, 150), Acquire(0, W2), Sleep(0), Release(0, W1, b"r"), Release(0, W1)],
    ],
}  # fmt: skip


@pytest.mark.parametrize("about", BY_HAND)
def test_calls_on_shared_names_made_by_hand_agree(server: LockServer, about: str) -> None:
    with SharedWorld(server) as world:
        for sequence in BY_HAND[about]:
            world.run(sequence)


def test_model_and_server_after_any_calls_on_shared_names_agree(server: LockServer) -> None:
    """Answers, messages and keys; and there is no branch of the model that was not compared."""
    with SharedWorld(server) as world:
        for sequence in itertools.chain(*BY_HAND.values()):
            world.run(sequence)
        assert world.branches.missed == []
        agree_by_chance(world, halves)
