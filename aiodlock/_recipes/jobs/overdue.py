"""The warning about a run that holds up its job's schedule.

The other instances only see a busy lock, so nothing else in the log would reveal a hung run.
"""

import asyncio
from typing import Final

from ..._core.base.logs import logger

_LOG_INTERVAL_S: Final = 60.0
_OVERDUE: Final = (
    "Job %r is still running after %.1f s, and its next run is overdue. No instance can start the "
    "job until this run ends. "
)
_WITHOUT_LIMIT: Final = _OVERDUE + "To cancel runs that hang, use 'max_hold'."
_WITH_LIMIT: Final = _OVERDUE + "The run's time limit is max_hold=%g s."


class OverdueWarning:
    """Logs a warning once a run has lasted `overdue_after` seconds, and then every minute."""

    def __init__(self, name: str, overdue_after: float, max_hold: float | None) -> None:
        self._name = name
        self._max_hold = max_hold
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._timer = self._loop.call_later(overdue_after, self._log)

    def close(self) -> None:
        """Stop logging, because the run has ended."""
        self._timer.cancel()

    def _log(self) -> None:
        self._timer = self._loop.call_later(_LOG_INTERVAL_S, self._log)
        elapsed_s = self._loop.time() - self._started_at
        fields = {"lock_name": self._name}
        if self._max_hold is None:
            logger.warning(_WITHOUT_LIMIT, self._name, elapsed_s, extra=fields)
        else:
            logger.warning(_WITH_LIMIT, self._name, elapsed_s, self._max_hold, extra=fields)
