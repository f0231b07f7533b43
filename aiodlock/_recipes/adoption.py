"""Adoption of a lease that another process has handed over."""

from __future__ import annotations

from .._core.backend import Acquisition, TicketAcquisition
from .._core.policy import LockPolicy
from .._core.tokens import Ticket


class AdoptionPolicy(LockPolicy):
    """An exclusive lock that is acquired by presenting a hand-over ticket."""

    def __init__(self, ticket: Ticket) -> None:
        self._ticket = ticket

    def create_acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        return TicketAcquisition(
            name, self._ticket.make_adopter_token(holder, number), self._ticket
        )
