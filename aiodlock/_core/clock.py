"""The monotonic clock, and the arithmetic for deadlines and delays."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple

MIN_TTL_S: Final = 0.01
# Lua numbers are doubles. 1e15 ms remains exact even after the server adds its current time.
MAX_TTL_S: Final = 1e12
MIN_WAITER_TTL_S: Final = 1.0
MAX_WAITER_TTL_S: Final = 6.0

_DRIFT_FACTOR: Final = 0.01
_DRIFT_MARGIN_S: Final = 0.002

# Delays are rounded down to time steps so that many leases can share one timer and one request.
# A long delay is rounded to a multiple of at least four steps. The multiple grows with the delay,
# so that leases with the same delay are due at no more than about 2000 different times.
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
    """Return the local time at which a lease requested at `sent_at` must be treated as expired.

    The server starts the TTL later than `sent_at`, so the lease expires on the client first. The
    drift allowance covers clocks that run at different rates, and Redis's millisecond resolution.

    Pass the requested TTL even if the server reports a longer one. A longer TTL means that the
    server's clock was set back, and the extra time disappears as soon as that clock is corrected.
    """
    ttl_s = ttl_ms / 1000
    return sent_at + ttl_s - ttl_s * _DRIFT_FACTOR - _DRIFT_MARGIN_S


def to_milliseconds(ttl_s: float) -> int:
    """Convert seconds to milliseconds, rounding up because a TTL of 0 would delete the key."""
    return math.ceil(ttl_s * 1000)


def compute_waiter_ttl(ttl_s: float) -> float:
    """Return the number of seconds for which a waiter's queue entry is valid after a poll."""
    return min(MAX_WAITER_TTL_S, max(ttl_s, MIN_WAITER_TTL_S))


class LockTimings(NamedTuple):
    """The TTLs of a lease and of a waiter's entry in the queue."""

    ttl_ms: int
    waiter_ttl_s: float
    waiter_ttl_ms: int


# A process uses few distinct TTLs, so a small cache is enough.
@functools.lru_cache(maxsize=64)
def get_timings(ttl_s: float) -> LockTimings:
    """Return the timings of a lock with the given TTL."""
    waiter_ttl_s = compute_waiter_ttl(ttl_s)
    return LockTimings(to_milliseconds(ttl_s), waiter_ttl_s, to_milliseconds(waiter_ttl_s))


def compute_poll_interval(waiter_ttl_s: float) -> float:
    """Return the maximum number of seconds between two polls of a waiter."""
    return waiter_ttl_s / 3


def compute_extension_delay(remaining_s: float, random_value: float) -> float:
    """Return the seconds until the next extension, at most a third of the remaining time."""
    return apply_jitter(remaining_s / 3, random_value)


def apply_jitter(delay_s: float, random_value: float) -> float:
    """Shorten a delay by up to 10% to desynchronize clients. `random_value` is in [0, 1)."""
    return delay_s * (1 - 0.1 * random_value)


def compute_due_step(now_s: float, delay_s: float) -> int:
    """Return the time step at or shortly before the end of a delay that starts at `now_s`.

    Leases that are due in the same step share a request. The steps are kept short because handling
    too many leases at once would block the event loop.
    """
    step = int((now_s + delay_s) / TIMER_STEP_S)
    if delay_s <= _LONG_DELAY_S:
        return step
    return step - step % max(
        _LONG_DELAY_STEP_MULTIPLE, int(delay_s / TIMER_STEP_S) // _MAX_STEPS_PER_DELAY
    )


def compute_backoff(failures: int, *, initial_s: float, max_s: float) -> float:
    """Return an exponential delay in seconds, starting at `initial_s` for the first failure."""
    return min(max_s, initial_s * 2.0 ** min(failures - 1, 30))
