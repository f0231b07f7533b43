"""The clock, with the pure arithmetic on deadlines."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple

MIN_TTL_S: Final = 0.01
# 1e15 ms stays exact in a double (Lua) after the server has added its own clock.
MAX_TTL_S: Final = 1e12
MIN_WAITER_TTL_S: Final = 1.0
MAX_WAITER_TTL_S: Final = 6.0

_DRIFT_FACTOR: Final = 0.01
_DRIFT_MARGIN_S: Final = 0.002

# Pauses end in steps, so that many share one timer and one call. Long ones end in every fourth,
# or in fewer: no pause has more than 2000 ends.
TIMER_STEP_S: Final = 0.005
_LONG_DELAY_S: Final = 0.2
_LONG_DELAY_STEP_MULTIPLE: Final = 4
_MAX_STEPS_PER_DELAY: Final = 2000


def _select_clock() -> Callable[[], float]:
    """Return a monotonic clock that, where possible, keeps running while the machine is suspended.

    A lease expires on the server during a suspend, but on Linux and macOS `time.monotonic` stops.
    """
    if not hasattr(time, "clock_gettime"):  # Windows
        return time.monotonic
    clock_id = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    return functools.partial(time.clock_gettime, clock_id)


# The clock of every deadline, in seconds. Never the wall clock, which can jump.
now: Final = _select_clock()


def compute_deadline(sent_at: float, ttl_ms: int) -> float:
    """Until when we may believe in a lease for which *ttl_ms* were asked at *sent_at*, and given.

    The server may say that more is left: its clock was set back. When that is set right, it
    forgets the lease at once.

    The drift taken off covers clocks that run at different rates, and Redis' millisecond grain.
    """
    ttl_s = ttl_ms / 1000
    return sent_at + ttl_s - ttl_s * _DRIFT_FACTOR - _DRIFT_MARGIN_S


def to_milliseconds(ttl_s: float) -> int:
    """Whole milliseconds, rounded up: a ttl must never become 0, which deletes the key."""
    return math.ceil(ttl_s * 1000)


def compute_waiter_ttl(ttl_s: float) -> float:
    """How long a waiter counts as alive after a poll, in seconds."""
    return min(MAX_WAITER_TTL_S, max(ttl_s, MIN_WAITER_TTL_S))


class LockTimings(NamedTuple):
    """How long a lease lasts, and a waiter for one."""

    ttl_ms: int
    waiter_ttl_s: float
    waiter_ttl_ms: int


# Kept: a process has few ttls.
@functools.lru_cache(maxsize=64)
def get_timings(ttl_s: float) -> LockTimings:
    """Those of a lock with this ttl."""
    waiter_ttl_s = compute_waiter_ttl(ttl_s)
    return LockTimings(to_milliseconds(ttl_s), waiter_ttl_s, to_milliseconds(waiter_ttl_s))


def compute_poll_interval(waiter_ttl_s: float) -> float:
    """The longest pause between two polls of a waiter, in seconds."""
    return waiter_ttl_s / 3


def compute_extension_delay(remaining_s: float, random_value: float) -> float:
    """Seconds until a lease that is valid for *remaining_s* is to be extended.

    A third of it, at most.
    """
    return apply_jitter(remaining_s / 3, random_value)


def apply_jitter(delay_s: float, random_value: float) -> float:
    """Up to 10 % shorter, so that many do not move in step; *random_value* in [0, 1)."""
    return delay_s * (1 - 0.1 * random_value)


def compute_due_step(now_s: float, delay_s: float) -> int:
    """In which step a pause ends that begins now: at its end, or a moment before.

    What falls due together is done by one call; but many in one step make the loop stand still.
    """
    step = int((now_s + delay_s) / TIMER_STEP_S)
    if delay_s <= _LONG_DELAY_S:
        return step
    return step - step % max(
        _LONG_DELAY_STEP_MULTIPLE, int(delay_s / TIMER_STEP_S) // _MAX_STEPS_PER_DELAY
    )


def compute_backoff(failures: int, *, initial_s: float, max_s: float) -> float:
    """Seconds before the try after *failures* (1 or more) in a row: doubling from *initial_s*."""
    return min(max_s, initial_s * 2.0 ** min(failures - 1, 30))
