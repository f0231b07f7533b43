"""The same random calls on a real server and on the model: answers, messages and keys agree.

When did a call happen? The server tells the time before and after it, and whatever the call wrote
or answered from its own TIME (a fencing token, a place in the queue) lies in between: the model
learns the microsecond from there. Where nothing tells it, every millisecond in between may have
been the one, and one of them must explain all that is seen. So numbers made from TIME must be
equal to the microsecond. What the server makes from its other clock, the one by which keys expire,
may differ by the milliseconds in between, mostly none. After each call the model takes the ends of
lives from the server, so that differences do not add up.

``AIODLOCK_EXAMPLES=20000`` makes a long run of it.
"""

from __future__ import annotations

from typing import Final

import pytest

from aiodlock.testing import LockServer
from tests.backends.redis.differential import (
    FENCE_VALUES,
    FUTURE_FENCING_TOKEN,
    KEY_TYPES,
    TOKENS,
    Acquire,
    AddMembers,
    Adopt,
    BreakLock,
    Confirm,
    DeleteKey,
    DifferentialHarness,
    Discard,
    Extend,
    ForeignSet,
    HandOver,
    Inspect,
    Probe,
    Release,
    ReleaseWithCooldown,
    RunOnce,
    SetExpiry,
    SetWrongType,
    Sleep,
    Step,
    StoreResult,
    TogglePublish,
    check_random_sequences,
    sequences,
)
from tests.support.redis.script_driver import (
    CLIENT_2,
    TOKEN_A,
    TOKEN_B,
    TOKEN_C,
)

pytestmark = pytest.mark.deep


# Where chance seldom leads.
DEAD_WAITER_PREFIX: Final = f"{CLIENT_2}:"
HANDWRITTEN_SEQUENCES: Final[list[list[Step]]] = [
    # Fifty dead waiters and one more: a release leaves the lock free, a poll is told to go on.
    [
        Acquire(0, TOKEN_A),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 51),
        Release(0, TOKEN_A),
        Inspect(0),
        Acquire(0, TOKEN_A),
    ],
    [
        Acquire(0, TOKEN_A),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 51),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C),
    ],
    [
        Acquire(0, TOKEN_A),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 51),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C, alive_ms=0),
    ],
    # Fifty, and a live one.
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 50),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 50),
        Release(0, TOKEN_A),
        Inspect(0),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        AddMembers(0, DEAD_WAITER_PREFIX, -1, 1, 49),
        Release(0, TOKEN_A),
        Inspect(0),
    ],
    [
        AddMembers(0, "!x:y:", -1, None, 51),
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_B),
    ],
    # Waiting for another, of the same client and of another, heard and unheard.
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_C),
        Acquire(0, TOKEN_B),
        Release(0, TOKEN_A),
        TogglePublish(0, True),
        Release(0, TOKEN_C),
    ],
    [
        TogglePublish(0, True),
        Probe(0),
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_C),
        DeleteKey(0, "lock"),
        Release(0, TOKEN_B),
    ],
    # Another's, by a token that begins alike; one's own again, for a shorter time and a longer.
    [
        Acquire(0, TOKEN_C),
        Acquire(0, TOKEN_A),
        Release(0, TOKEN_A),
        Discard(0, TOKEN_A),
        Extend(0, TOKEN_A),
        Inspect(0),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_A, 10_000),
        Acquire(0, TOKEN_A, 60_000),
        Extend(0, TOKEN_A, 10_000),
    ],
    [
        Acquire(0, TOKEN_A, 10_000),
        Extend(0, TOKEN_A),
        Extend(1, TOKEN_A),
        Extend(0, TOKEN_A, stale=True),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        ForeignSet(0, "lock", f"{TOKEN_B}/7".encode()),
        Acquire(0, TOKEN_B),
    ],
    [
        Acquire(0, TOKEN_A),
        Discard(0, TOKEN_B),
        Discard(0, TOKEN_A),
        Discard(0, TOKEN_A),
        Release(0, TOKEN_A),
    ],
    [
        ForeignSet(0, "lock", b"foreign"),
        Acquire(0, TOKEN_A),
        Inspect(0),
        BreakLock(0),
        BreakLock(0),
    ],
    # Confirmed with a token that is larger, smaller, equal, none; of another, of nobody.
    *(
        [Acquire(0, TOKEN_A), Confirm(0, TOKEN_A, ttl_ms, above), DeleteKey(0, "lock")]
        for ttl_ms in (60_000, 10_000)
        for above in (5, -5, 0, None)
    ),
    [
        Acquire(0, TOKEN_C),
        Confirm(0, TOKEN_A),
        Confirm(0, TOKEN_C, above=5),
        Confirm(1, TOKEN_C),
        Confirm(0, TOKEN_C, above=-9),
    ],
    [
        Acquire(0, TOKEN_A),
        DeleteKey(0, "fence"),
        Confirm(0, TOKEN_A),
        DeleteKey(0, "lock"),
        Confirm(0, TOKEN_A),
    ],
    [
        Acquire(0, TOKEN_A),
        ForeignSet(0, "lock", f"{TOKEN_A}/7".encode()),
        Confirm(0, TOKEN_A),
        Confirm(0, TOKEN_A, above=None),
    ],
    *(
        [
            Acquire(0, TOKEN_A),
            ForeignSet(0, "fence", last),
            Confirm(0, TOKEN_A),
            Acquire(0, TOKEN_B),
        ]
        for last in FENCE_VALUES
    ),
    *(
        [
            Acquire(0, TOKEN_A),
            SetWrongType(0, kind),
            Confirm(0, TOKEN_A),
            Confirm(0, TOKEN_A, 1, None),
        ]
        for kind in KEY_TYPES
    ),
    # A tombstone, its refusal, and its end.
    [Release(0, TOKEN_A, tombstone=True), Acquire(0, TOKEN_A), Release(0, TOKEN_A, tombstone=True)],
    [
        Acquire(0, TOKEN_A),
        Release(0, TOKEN_C, tombstone=True),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_C),
    ],
    [
        Release(0, TOKEN_A, tombstone=True),
        AddMembers(0, f"!{TOKEN_A}", -1),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_A),
    ],
    # A name that stays taken: for longer or shorter, by nobody who could prolong or release it.
    [
        Acquire(0, TOKEN_A),
        ReleaseWithCooldown(0, TOKEN_A),
        ReleaseWithCooldown(0, TOKEN_A, 60_000),
        Extend(0, TOKEN_A),
        Release(0, TOKEN_A),
        Inspect(0),
    ],
    [
        Acquire(0, TOKEN_A, 150),
        ReleaseWithCooldown(0, TOKEN_A, 60_000),
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        BreakLock(0),
    ],
    [
        Acquire(0, TOKEN_C),
        ReleaseWithCooldown(0, TOKEN_A),
        ReleaseWithCooldown(0, TOKEN_B),
        ReleaseWithCooldown(0, TOKEN_C, tombstone=True),
        Acquire(0, TOKEN_C),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        ReleaseWithCooldown(0, TOKEN_B),
        ReleaseWithCooldown(0, TOKEN_A, 150),
        Sleep(0),
        Acquire(0, TOKEN_B),
    ],
    [
        ReleaseWithCooldown(0, TOKEN_A),
        ReleaseWithCooldown(0, TOKEN_A, tombstone=True),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_A),
    ],
    # Handed over and adopted, once; and what else is tried with a ticket.
    [
        Acquire(0, TOKEN_A),
        HandOver(0, TOKEN_A),
        HandOver(0, TOKEN_A),
        Extend(0, TOKEN_A),
        Adopt(0, TOKEN_B),
        Adopt(0, TOKEN_B),
    ],
    [
        Adopt(0, TOKEN_A),
        Acquire(0, TOKEN_A),
        Adopt(0, TOKEN_B),
        HandOver(0, TOKEN_B),
        HandOver(0, TOKEN_A),
        Release(0, TOKEN_A),
    ],
    [
        Acquire(0, TOKEN_A),
        HandOver(0, TOKEN_A),
        Release(0, TOKEN_B, tombstone=True),
        Adopt(0, TOKEN_B),
        Adopt(0, TOKEN_C),
    ],
    # One runs, two wait; each asks again. A late end of the run, and one that has no lease.
    [
        RunOnce(0, TOKEN_A),
        RunOnce(0, TOKEN_B),
        RunOnce(0, TOKEN_C),
        StoreResult(0, TOKEN_A),
        StoreResult(0, TOKEN_A),
        RunOnce(0, TOKEN_B),
    ],
    [
        RunOnce(0, TOKEN_A),
        StoreResult(0, TOKEN_B),
        AddMembers(0, DEAD_WAITER_PREFIX, 6_000, 1, 501),
        StoreResult(0, TOKEN_A),
        RunOnce(0, TOKEN_C),
    ],
    # Free, but somebody waits for it who would share it.
    *(
        [
            AddMembers(0, f"{TOKEN_C}{tail}", 6_000, 1),
            Acquire(0, TOKEN_A, alive_ms=alive_ms),
            Acquire(0, TOKEN_B),
        ]
        for tail in ("r", "w", "s3", "x")
        for alive_ms in (6_000, 0)
    ),
    [AddMembers(0, f"{TOKEN_C}r", None, 1), Acquire(0, TOKEN_A), Acquire(0, TOKEN_A, alive_ms=0)],
    [
        Acquire(0, TOKEN_A),
        AddMembers(0, f"{TOKEN_C}r", None, 1),
        Release(0, TOKEN_A),
        Release(0, TOKEN_B),
        Inspect(0),
    ],
    [
        Acquire(0, TOKEN_A),
        AddMembers(0, f"{TOKEN_C}r", -1, 1),
        Acquire(0, TOKEN_B),
        Release(0, TOKEN_A),
        Release(0, TOKEN_B),
    ],
    *(
        [
            *first,
            AddMembers(0, f"{TOKEN_C}{tail}", 6_000, 1),
            Release(0, TOKEN_A),
            Acquire(0, TOKEN_B),
        ]
        for tail in ("r", "w", "s3", "x")
        for first in ([], [Acquire(0, TOKEN_A)])
    ),
    # What stood before the clock stepped back, or was evicted.
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        AddMembers(0, TOKEN_B, 3_600_000, 2**52),
        Acquire(0, TOKEN_C),
        Release(0, TOKEN_A),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        AddMembers(0, TOKEN_B, 3_600_000),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        DeleteKey(0, "alive"),
        Acquire(0, TOKEN_C, alive_ms=0),
        Release(0, TOKEN_A),
    ],
    [
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        Acquire(0, TOKEN_C),
        DeleteKey(0, "queue"),
        AddMembers(0, TOKEN_B, -1),
        Acquire(0, TOKEN_C),
    ],
    [Acquire(0, TOKEN_A), Acquire(0, TOKEN_B), DeleteKey(0, "alive"), Release(0, TOKEN_A)],
    [Acquire(0, TOKEN_A), Acquire(0, TOKEN_B), DeleteKey(0, "fence"), Acquire(0, TOKEN_B)],
    # Dead ones before a live one; one further back that is only slow.
    [
        *(Acquire(0, t) for t in TOKENS),
        AddMembers(0, TOKEN_B, -1),
        AddMembers(0, TOKENS[4], -1),
        Acquire(0, TOKEN_C),
    ],
    [
        *(Acquire(0, t) for t in (TOKEN_A, TOKEN_B, TOKEN_C)),
        AddMembers(0, TOKEN_B, -1),
        Acquire(0, TOKEN_B),
        Release(0, TOKEN_A),
    ],
    [
        *(Acquire(0, t) for t in (TOKEN_A, TOKEN_B, TOKEN_C)),
        AddMembers(0, TOKEN_B, -1),
        Release(0, TOKEN_A, by_other_client=True),
    ],
    # Fencing tokens that are none, or ahead of the clock; a grant that says nothing of its own.
    *(
        [
            ForeignSet(0, "fence", last),
            Acquire(0, TOKEN_A),
            Acquire(0, TOKEN_B),
            Release(0, TOKEN_A),
        ]
        for last in FENCE_VALUES
    ),
    [
        ForeignSet(0, "fence", FUTURE_FENCING_TOKEN),
        Acquire(0, TOKEN_A),
        Acquire(0, TOKEN_B),
        DeleteKey(0, "lock"),
        Acquire(0, TOKEN_C),
    ],
    [
        ForeignSet(0, "lock", f"{TOKEN_A}/x".encode()),
        Acquire(0, TOKEN_A),
        Extend(0, TOKEN_A),
        Release(0, TOKEN_A),
    ],
    # Keys of another type.
    *(
        [Acquire(0, TOKEN_A), Acquire(0, TOKEN_B), SetWrongType(0, kind), *calls]
        for kind in KEY_TYPES
        for calls in (
            [Release(0, TOKEN_A)],
            [ReleaseWithCooldown(0, TOKEN_A, tombstone=True)],
            [Acquire(0, TOKEN_B), Release(0, TOKEN_B, True)],
        )
    ),
    *(
        [SetWrongType(0, kind), Acquire(0, TOKEN_B), Release(0, TOKEN_B), Extend(0, TOKEN_B)]
        for kind in KEY_TYPES
    ),
    *([SetWrongType(0, kind), Inspect(0)] for kind in KEY_TYPES),
    [Acquire(0, TOKEN_A), Probe(0, "lock"), Acquire(0, TOKEN_B)],
    [SetWrongType(0, "lock"), Discard(0, TOKEN_A), Probe(0, "lock"), Probe(0, "queue"), Probe(0)],
    # Last, since they take their time: what is over by itself.
    [
        Acquire(0, TOKEN_A, 150),
        Acquire(0, TOKEN_B, alive_ms=150),
        Acquire(0, TOKEN_C),
        Sleep(0),
        Acquire(0, TOKEN_C),
    ],
    [
        Release(0, TOKEN_A, tombstone=True),
        Acquire(0, TOKEN_B),
        SetExpiry(0, "alive", 100),
        Sleep(0),
        Inspect(0),
    ],
]


def test_model_matches_server_on_handwritten_sequences(server: LockServer) -> None:
    """Answers, messages and keys; and there is no branch of the model that was not compared."""
    with DifferentialHarness(server) as world:
        world.run([Acquire(0, TOKEN_A), Release(0, TOKEN_A)])
        missed = world.branches.missed  # The negative control of the count.
        assert any("state.is_uncontended() is never False" in place for place in missed)
        assert not any("state.is_uncontended() is never True" in place for place in missed)
        for sequence in HANDWRITTEN_SEQUENCES:
            world.run(sequence)
        assert world.branches.missed == []


def test_model_matches_server_on_random_sequences(server: LockServer) -> None:
    with DifferentialHarness(server) as world:
        check_random_sequences(world, sequences)
