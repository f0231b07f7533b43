"""Holds each lease over a quorum against what the design promises to users."""

from __future__ import annotations

from tests.simulation.lease_checker import MAX_CLEANUP_S, LeaseChecker, LeaseRecord
from tests.simulation.scheduler import Scheduler
from tests.simulation.script_checker import (
    ScriptChecker,
    is_cooldown_value,
    parse_owner,
    shorten_token,
)


class QuorumLeaseChecker(LeaseChecker):
    """The same where servers are nodes: what a minority of them loses breaks no lease."""

    def __init__(self, scheduler: Scheduler, *script_checkers: ScriptChecker) -> None:
        super().__init__(scheduler, *script_checkers)
        self._latest_fenced: dict[
            str, LeaseRecord
        ] = {}  # By name: the last lease that has a fencing token.

    def begin_lease(self, lease: LeaseRecord) -> None:
        """Its fencing token is larger than that of every lease there was."""
        super().begin_lease(lease)
        if not lease.fencing_token:
            return
        last = self._latest_fenced.get(lease.name)
        if last is not None and lease.fencing_token <= last.fencing_token:
            self._scheduler.report_violation("6 fencing", f"{lease} after {last}")
        self._latest_fenced[lease.name] = lease

    def check_orphans(self) -> None:
        """Nor does a try leave anything that failed."""
        super().check_orphans()
        for node in self.script_checkers:
            for lock in node.locks:
                value = node.model.get_string(lock.encode())
                if value is not None and not is_cooldown_value(value.decode()):
                    self._check_failed_attempt(node, lock, parse_owner(value.decode()))

    def _check_failed_attempt(self, node: ScriptChecker, lock: str, token: str) -> None:
        since = node.first_granted_at[token]
        if any(lease.token == token for lease in self.leases) or not self._is_healthy_since(since):
            return
        overdue_s = self._scheduler.now - since - MAX_CLEANUP_S
        if overdue_s > 0 and not self._belongs_to_dead_host(token):
            self._scheduler.report_violation(
                "orphan", f"{shorten_token(token)}, a try, stands in {node.node}{lock}"
            )

    def _belongs_to_dead_host(self, token: str) -> bool:
        label = token.partition(":")[0]
        return any(host.is_dead and host.name == label for host in self._scheduler.hosts)

    def check_revived(self) -> None:
        """A lease that another has followed is over: no majority says again that it stands."""
        majority = len(self.script_checkers) // 2 + 1
        for n, first in enumerate(self.leases):
            later = [other for other in self.leases[n + 1 :] if other.name == first.name]
            if not later:
                continue
            confirmations = [
                any(at > later[0].since and token == first.token for at, token in node.confirmed)
                for node in self.script_checkers
            ]
            if sum(confirmations) >= majority:
                self._scheduler.report_violation("revived", f"{first} after {later[0]}")

    def _may_be_revoked(self, lease: LeaseRecord) -> bool:
        is_lost = any(
            at >= lease.requested_at for node in self.script_checkers for at in node.lost_at
        )
        return is_lost or super()._may_be_revoked(lease)

    def _granted_at(self, lease: LeaseRecord) -> float:
        """When its holder learnt of it: before, it was no lease."""
        return lease.since
