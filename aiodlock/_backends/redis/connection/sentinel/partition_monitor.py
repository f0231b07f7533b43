"""Stop using a primary that a network partition has cut off. See `partition_rule.py` for when."""

import asyncio
import math
import re
from contextlib import aclosing, suppress
from typing import Final

from redis.asyncio import Connection, Redis
from redis.asyncio.sentinel import MasterNotFoundError, SentinelConnectionPool

from ....._core.base import clock
from ....._core.base.logs import logger
from ....._core.base.tasks import cancel_and_wait, create_shared_task
from ....._core.errors import TransientError
from ..connector import Connector, HostPort
from ..errors import CLIENT_ERRORS
from .monitor import QUERY_TIMEOUT_S, MonitorHistory, SentinelMonitor, SentinelReport, get_address
from .partition_rule import compute_cut_off_time, count_failover_votes, estimate_replica_silence

# When a stall ends, the primary may answer first. The Sentinels get this long to answer too.
_VERDICT_DELAY_S: Final = 0.5
# During a full sync, a replica is not "online", and its lag is always 0, even if it is silent.
_LAG_PATTERN: Final = re.compile(rb"^slave\d+:.*\bstate=online,.*\blag=(\d+)", re.MULTILINE)
_CUT_OFF_MESSAGE: Final = (
    "the primary seems to be cut off by a network partition and may have been replaced, because "
    "its replicas and a majority of the Sentinels became unreachable together"
)


class PartitionMonitor(SentinelMonitor):
    """The default monitor. It treats a primary that is cut off as unreachable.

    Each time that it loses enough Sentinels for a failover, it *probes* the primary: it asks on a
    separate connection how long the replicas have been silent. It repeats the probe only while the
    replicas are silent too. While the Sentinels answer, it sends nothing extra.
    """

    def __init__(
        self,
        pool: SentinelConnectionPool,
        connect_timeout: float,
        client_history: MonitorHistory | None = None,
    ) -> None:
        super().__init__(pool.sentinel_manager, pool.service_name, connect_timeout, client_history)
        self._primary_connector = Connector(pool)
        # Unlike `_reports`, this keeps the last report of a silent Sentinel, however old it is.
        self._last_reports: dict[Redis, SentinelReport] = {}
        self._replicas_silent_since = math.inf
        self._is_cut_off = False
        self._probe_task: asyncio.Task[None] | None = None
        self._probed_at = -math.inf

    def is_primary(self, connection: Connection) -> bool:
        return not self._is_cut_off and super().is_primary(connection)

    def describe_rejection(self) -> str:
        return _CUT_OFF_MESSAGE if self._is_cut_off else super().describe_rejection()

    async def resolve_primary(self) -> HostPort:
        address = await super().resolve_primary()
        if self._is_cut_off:
            raise MasterNotFoundError(_CUT_OFF_MESSAGE)
        return address

    async def aclose(self) -> None:
        try:
            await super().aclose()
        finally:
            await cancel_and_wait(self._probe_task)

    async def _check_primary(self) -> None:
        await super()._check_primary()
        self._last_reports |= self._reports
        if self._looks_like_partition(self._replicas_silent_since):
            self._start_probe()  # Follow the partition until it ends.
            return
        # There is no partition, or none that the client knows of yet.
        self._replicas_silent_since = math.inf
        self._set_cut_off(False)
        if self._has_lost_sentinels_since_probe():
            self._start_probe()

    def _has_lost_sentinels_since_probe(self) -> bool:
        """Return whether a new loss of Sentinels would be a partition if the replicas were lost."""
        latest_loss_at = max(self._list_last_answer_times(), default=-math.inf)
        is_new_loss = latest_loss_at >= self._probed_at
        # Assume the worst: that the replicas fell silent at the same moment.
        return is_new_loss and self._looks_like_partition(replicas_silent_since=latest_loss_at)

    def _start_probe(self) -> None:
        is_probing = self._probe_task is not None and not self._probe_task.done()
        if not is_probing and not self._is_closed:
            self._probe_task = create_shared_task(self._probe(), name="aiodlock replica check")

    async def _probe(self) -> None:
        """Ask the primary about its replicas, and then decide whether it is cut off."""
        self._probed_at = clock.now()
        lags_s = await self._fetch_replica_lags()
        await asyncio.sleep(_VERDICT_DELAY_S)
        if lags_s is None:
            return
        # The primary drops a silent replica after `repl-timeout`, so an empty list is no news. A
        # replica that comes back with a full sync ends the silence only once it is online.
        if lags_s:
            self._replicas_silent_since = estimate_replica_silence(lags_s, self._probed_at)
        cut_off_time = self._compute_cut_off_time(self._replicas_silent_since)
        # The reply proves only that the silence had lasted until the probe began.
        self._set_cut_off(self._probed_at > cut_off_time)
        # End the leases that no replica has. Do so after every probe, because the reply to an
        # earlier request can still bring a new lease.
        if self._is_cut_off and self.on_cut_off is not None:
            self.on_cut_off(self._replicas_silent_since)

    async def _fetch_replica_lags(self) -> list[int] | None:
        """Return each online replica's lag in seconds, or None if the primary does not tell."""
        with suppress(TransientError, *CLIENT_ERRORS):
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                connection = await self._primary_connector.open(self.address)
                async with aclosing(connection):
                    info = await connection.execute("INFO", "replication")
            return [int(lag) for lag in _LAG_PATTERN.findall(info)]
        return None

    def _set_cut_off(self, is_cut_off: bool) -> None:
        is_stall_guard = self._client_history is not None  # Its client logs the warning.
        if is_cut_off and not self._is_cut_off and not is_stall_guard:
            logger.warning(
                "Locks are unavailable for service %r until the Sentinels or a replica respond "
                "again: %s",
                self._service,
                _CUT_OFF_MESSAGE,
            )
        self._is_cut_off = is_cut_off

    def _looks_like_partition(self, replicas_silent_since: float) -> bool:
        """Return whether the primary is cut off, or will be if the silence lasts."""
        return self._compute_cut_off_time(replicas_silent_since) < math.inf

    def _compute_cut_off_time(self, replicas_silent_since: float) -> float:
        """Return the time after which the primary is cut off, which may be `math.inf`."""
        if not self._last_reports:
            return math.inf
        latest = max(self._last_reports.values(), key=lambda report: report.requested_at)
        return compute_cut_off_time(
            sentinels_silent_since=self._list_last_answer_times(),
            replicas_silent_since=replicas_silent_since,
            votes_needed=count_failover_votes(latest.sentinel_count, latest.quorum),
            down_after_s=latest.down_after_s,
        )

    def _list_last_answer_times(self) -> list[float]:
        """Return when each silent Sentinel last answered, if it named the current primary."""
        # A Sentinel that is listed more than once must not get more than one vote.
        answered_at = {
            get_address(sentinel): report.requested_at
            for sentinel, report in self._last_reports.items()
            if sentinel in self._errors and report.address == self.address
        }
        return list(answered_at.values())
