"""LateCalls, which tracks the outside calls that can still take effect after they have failed."""

import asyncio
import math
import threading

from ..base import clock


class LateCalls:
    """The open and the failed `Lease.cooldown_on_error` blocks of one lease.

    A block can run in any thread, so `begin`, `end` and `compute_end` are thread-safe. The two
    attributes are for `cooldown_block.py`, which uses them only in the lease's event loop.

    Attributes:
        max_hold_timer: The timer that checks the calls shortly before the lease reaches `max_hold`.
        requested_until: Until when that timer has asked the server to keep the lease.
    """

    def __init__(self) -> None:
        # Reentrant, because the garbage collector can close a generator that is inside a block.
        self._mutex = threading.RLock()
        self._open_durations: list[float] = []
        self._failed_calls_end_at = -math.inf
        self.max_hold_timer: asyncio.TimerHandle | None = None
        self.requested_until = -math.inf

    def begin(self, duration: float) -> None:
        """Record a call that can take effect for `duration` seconds after a failure."""
        with self._mutex:
            self._open_durations.append(duration)

    def end(self, duration: float, *, has_failed: bool) -> None:
        """Record the outcome of a call that was passed to `begin`."""
        with self._mutex:
            if has_failed:
                self._failed_calls_end_at = max(self._failed_calls_end_at, clock.now() + duration)
            self._open_durations.remove(duration)

    def compute_end(self, *, open_calls_fail_at: float) -> float:
        """Return the last time on the local clock at which one of the calls can take effect."""
        with self._mutex:
            longest_s = max(self._open_durations, default=-math.inf)
            return max(self._failed_calls_end_at, open_calls_fail_at + longest_s)

    def stop_timer(self) -> None:
        """Cancel `max_hold_timer`. Call this only in the lease's event loop."""
        if self.max_hold_timer is not None:
            self.max_hold_timer.cancel()
            self.max_hold_timer = None
