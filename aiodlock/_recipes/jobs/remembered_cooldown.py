"""An instance's copy of its job's schedule, for when the server restarts without its data."""

import contextlib
import math
from collections.abc import Callable
from typing import Final

from ..._core.base import clock
from ..._core.interface import tokens
from ..._core.interface.messages import Refused
from ..._core.interface.records import LockHistory
from ..._core.interface.request_errors import translate_errors
from ..._core.runtime import ClientRuntime

_UPTIME_ROUNDING_S: Final = 1.0  # Redis subtracts two times in whole seconds.


class RememberedCooldown:
    """The last cooldown of a job's lock that this instance has set or seen.

    A cooldown that ends early was either broken or lost. It counts as lost if its server was
    replaced between the last attempt that saw the cooldown and the first one that did not, unless a
    break has left a tombstone since. That alone is not enough, because older clients leave none.
    """

    def __init__(
        self, get_or_create_runtime: Callable[[], ClientRuntime], name: str, request_timeout: float
    ) -> None:
        self._get_or_create_runtime = get_or_create_runtime
        self._name = name
        self._timeout = request_timeout
        self._ends_at = -math.inf
        self._seen_at = -math.inf
        self._missed_at = math.inf  # When an attempt was first refused for another reason.
        self._server_id: str | None = None
        self._was_server_replaced = False

    def remember(self, ends_at: float) -> None:
        """Note that the lock is in cooldown until `ends_at` on the local clock."""
        self._ends_at = ends_at
        self._seen_at = clock.now()
        self._missed_at = math.inf
        self._was_server_replaced = False
        with contextlib.suppress(RuntimeError):  # The client is closing, which ends the job.
            self._server_id = self._get_or_create_runtime().backend.get_server_id(self._name)

    def on_refused(self, refused: Refused) -> None:
        """Update the copy from an attempt that found the lock unavailable."""
        if refused.ttl_left is not None and tokens.is_cooldown(refused.value):
            self.remember(clock.now() + refused.ttl_left)
        elif clock.now() < self._ends_at and self._missed_at == math.inf:
            self._missed_at = clock.now()
            # Only `failover_grace` causes a refusal in a grace period.
            self._was_server_replaced = refused.is_grace_period or self._has_server_changed()

    async def reconcile(self) -> float | None:
        """Handle the absence of the cooldown. If the server lost it, return when it should end.

        Raises:
            ServerUnreachableError, PermissionDeniedError: The cause is still unknown.
        """
        if clock.now() < self._ends_at and await self._was_lost():
            return self._ends_at
        self._ends_at = -math.inf
        return None

    async def _was_lost(self) -> bool:
        if self._missed_at == math.inf:
            self._was_server_replaced = self._has_server_changed()
        # Only a client with the default grace period keeps track of its servers.
        if self._server_id is not None and not self._was_server_replaced:
            return False
        backend = self._get_or_create_runtime().backend
        with translate_errors("Failed to find out why the lock is free", name=self._name):
            histories = await backend.fetch_history(self._name, timeout=self._timeout)
        if any(self._shows_break(history) for history in histories):
            return False
        return self._was_server_replaced or any(map(self._shows_restart, histories))

    def _has_server_changed(self) -> bool:
        backend = self._get_or_create_runtime().backend
        if backend.get_server_id(self._name) != self._server_id:
            return True  # This instance may have reconnected only after the grace period.
        return backend.measure_grace_period(self._name, self._seen_at) > 0

    def _shows_break(self, history: LockHistory) -> bool:
        return history.break_age is not None and clock.now() - history.break_age > self._seen_at

    def _shows_restart(self, history: LockHistory) -> bool:
        if history.uptime is None:
            return False
        started_at = clock.now() - history.uptime
        earliest = self._seen_at - _UPTIME_ROUNDING_S
        latest = self._missed_at + _UPTIME_ROUNDING_S
        return earliest < started_at < latest
