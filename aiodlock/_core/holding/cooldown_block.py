"""CooldownBlock, the `with` block that `Lease.cooldown_on_error` returns.

A block only records its call in the lease's `LateCalls`. `Releaser` reads them, and turns the
release into a cooldown if a call has failed or is still open.

That is not enough for a lease that reaches `max_hold`. The server ends such a lease at almost the
same moment as the client, so the release would come too late. If a call is open or has failed
shortly before that moment, the server is therefore asked to keep the lease for longer. The holder's
own deadline does not move.
"""

import asyncio
import types
from collections.abc import Iterable
from contextvars import Context
from datetime import timedelta
from typing import Final

from ..base import clock
from ..base.logs import logger
from ..base.validation import validate_ttl
from ..errors import TransientError
from ..interface.factory import Feature
from .controller import LeaseController

# How long before the lease's last deadline the calls are checked. A short hold has a quarter of its
# length.
_MAX_HOLD_LEAD_S: Final = 1.0
_RETRY_DELAY_S: Final = 0.05
_NEVER_ENTERED: Final = (
    "cooldown_on_error() was called for lock %r without a `with` statement, so it protects "
    "nothing. Make the call inside `with lease.cooldown_on_error(duration):`."
)


class CooldownBlock:
    """Delays the next holder of each lease if an exception or a cancellation leaves the block."""

    _is_unused = False  # Stays False if the constructor raises.

    def __init__(self, controllers: Iterable[LeaseController], duration: float | timedelta) -> None:
        self._duration = validate_ttl("duration", duration)
        self._controllers = tuple(controllers)
        for controller in self._controllers:
            _check_supported(controller)
        self._is_unused = True

    def __enter__(self) -> None:
        self._is_unused = False
        # Record the call before the check. A release in another thread then either sees the call,
        # or makes the check fail.
        for controller in self._controllers:
            controller.releaser.track_late_calls().begin(self._duration)
        try:
            for controller in self._controllers:
                controller.check()
                if controller.options.max_hold is not None:
                    controller.loop.call_soon_threadsafe(
                        _watch_max_hold, controller, controller.options.max_hold, context=Context()
                    )
        except BaseException:
            self._end(has_failed=False)  # The call has not started.
            raise

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: types.TracebackType | None,
    ) -> None:
        self._end(has_failed=exc_type is not None)

    def __del__(self) -> None:
        if self._is_unused:
            name = self._controllers[0].name
            logger.warning(_NEVER_ENTERED, name, extra={"lock_name": name})

    def _end(self, *, has_failed: bool) -> None:
        for controller in self._controllers:
            controller.releaser.track_late_calls().end(self._duration, has_failed=has_failed)


def _check_supported(controller: LeaseController) -> None:
    controller.runtime.factory.check_feature_supported(Feature.COOLDOWN, "cooldown_on_error()")
    if controller.access is not None:
        kind = "a read-write lock or a semaphore"
        # A second lock would neither count as a permit, nor keep readers and writers apart.
        advice = (
            "After a timeout, wait inside this lock's block until the call can no longer take "
            'effect, and shield the block from cancellation. See "Outside calls" in the '
            "documentation."
        )
    elif controller.options.is_supervised:
        # A job's cooldown is its schedule, which other instances may shorten.
        kind = "a job or a partitioner"
        advice = (
            "Make the call under a second lock, from lock() with another name, and use that "
            "lock's lease."
        )
    else:
        return
    raise RuntimeError(
        f"Cannot start a cooldown for {controller.name!r}: the lease of {kind} does not support "
        f"cooldown_on_error(). {advice}"
    )


def _watch_max_hold(controller: LeaseController, max_hold: float) -> None:
    if controller.releaser.track_late_calls().max_hold_timer is None:
        _wait_for_last_deadline(controller, lead_s=min(_MAX_HOLD_LEAD_S, max_hold / 4))


def _wait_for_last_deadline(controller: LeaseController, lead_s: float) -> None:
    """Check the calls `lead_s` before the lease's last deadline. Sets a timer until then."""
    calls = controller.releaser.track_late_calls()
    calls.stop_timer()
    if not controller.is_needed:
        return
    delay_s = controller.last_deadline - lead_s - clock.now()
    if delay_s <= clock.TIMER_TICK_S:
        _outlast_max_hold(controller)
        return
    # The current deadline can turn out to be the last one, so look again before it. A short TTL or
    # an outage can put it closer than `lead_s`, which must not make the timer spin.
    look_again_s = max(controller.remaining - lead_s, lead_s / 4)
    calls.max_hold_timer = controller.loop.call_later(
        min(delay_s, look_again_s), _wait_for_last_deadline, controller, lead_s
    )


def _outlast_max_hold(controller: LeaseController) -> None:
    """Ask the server to keep the lease beyond its last deadline, if a call could outlast that."""
    calls = controller.releaser.track_late_calls()
    ends_at = controller.last_deadline
    until = calls.compute_end(open_calls_fail_at=ends_at)
    if until <= max(ends_at, calls.requested_until):
        return
    calls.requested_until = until
    controller.runtime.background.start(_extend(controller, until), "extending", controller.name)


async def _extend(controller: LeaseController, until: float) -> None:
    """Extend the lease on the server only. Repeat the request until the lease ends."""
    while controller.is_needed:
        ttl_ms = max(1, clock.to_milliseconds(until - clock.now()))
        timeout = min(controller.options.request_timeout, controller.remaining)
        (response,) = await controller.runtime.backend.extend(
            (controller,), ttl_ms=ttl_ms, timeout=timeout
        )
        if not isinstance(response, TransientError):
            return  # If the server has refused, the release will report that.
        await asyncio.sleep(_RETRY_DELAY_S)
