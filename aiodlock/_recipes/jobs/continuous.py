"""The job runner for jobs without a schedule."""

from ..._core.base import clock
from ..._core.base.logs import logger
from ..._core.holding.lease import Lease, get_controller
from ..._core.interface.messages import Refused
from .runner import Runner


class ContinuousRunner(Runner):
    """Runs a job until its function returns."""

    is_scheduled = False

    async def take_turns(self) -> None:
        while not (self._job.has_succeeded or self._job.is_stopping):
            await self._job.take_turn(self._lock, self._run)

    def on_refused(self, refused: Refused) -> None:
        super().on_refused(refused)
        self._job.warn_if_cooldown_is_foreign(refused)

    async def _run(self, lease: Lease) -> None:
        """Run the job. If it fails, keep every instance from retrying before the backoff delay."""
        fields = get_controller(lease).log_fields
        logger.info("Job %r started on this instance", lease.name, extra=fields)
        outcome = await self._job.run_continuously(lease)
        retry_delay = self._job.backoff.record(outcome)
        if retry_delay is not None:
            logger.info("Job %r backs off for up to %.1f s", lease.name, retry_delay, extra=fields)
            self._job.delay_next_run(lease, clock.now() + retry_delay)
        if outcome.cancelled is not None:
            raise outcome.cancelled
