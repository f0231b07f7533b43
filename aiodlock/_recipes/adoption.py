"""A lease that another process has handed over."""

from __future__ import annotations

from .._core.backend import Acquisition, Adoption
from .._core.policy import Kind
from .._core.ticket import Ticket


class Adopted(Kind):
    """One holder, who has the ticket."""

    def __init__(self, ticket: Ticket) -> None:
        self._ticket = ticket

    def acquisition(self, name: str, holder: str, number: int) -> Acquisition:
        return Adoption(name, self._ticket.adopter(holder, number), self._ticket)
