"""A lease on its way to another process, as text."""

from __future__ import annotations

import base64
from typing import NamedTuple

from . import tokens as names


class Ticket(NamedTuple):
    """What stands in the lock named *name* while its lease waits to be adopted.

    It has an owner token of its own, for others may have seen that of the lease, and a zero before
    the fencing token: the same to `read_value`, but unlike any lease.
    """

    name: str
    value: str

    def __str__(self) -> str:
        """What the user passes on; safe in JSON and in URLs."""
        packed = base64.urlsafe_b64encode(f"{self.value} {self.name}".encode())
        return packed.decode().rstrip("=")

    @classmethod
    def read(cls, text: object) -> Ticket:
        """*text* if it is a ticket's; the words never have a part of it."""
        allowed = "a ticket must be the str that lease.hand_over() returned"
        if not isinstance(text, str):
            raise TypeError(f"{allowed}; got a {type(text).__qualname__}")
        try:
            packed = base64.b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True)
            value, _, name = packed.decode().partition(" ")
            if is_ticket(value):
                return cls(names.checked_name(name), value)
        except ValueError:
            pass
        raise ValueError(f"{allowed}; got another text of {len(text)} characters")

    @classmethod
    def of(cls, name: str, holder: str, fencing_token: int) -> Ticket:
        """A new one, for the lease that *holder* has."""
        owner_token = names.owner_token(holder, next(names.secret_numbers()))
        return cls(name, f"{owner_token}/0{fencing_token}")

    @property
    def fencing_token(self) -> int:
        """That of the lease which was handed over."""
        return int(self.value.rpartition("/")[2])

    def adopter(self, holder: str, number: int) -> str:
        """An owner token by which `is_adopted_by` knows whoever adopted it."""
        return f"{holder}:{self._mark}{number % 10**10:010}"

    def is_adopted_by(self, standing: str) -> bool:
        """Whether the lease that has the value *standing* came of this ticket."""
        return standing.partition("/")[0].rpartition(":")[2].startswith(self._mark)

    @property
    def _mark(self) -> str:
        return f"{self.fencing_token % 10**10:010}"


def is_ticket(value: str) -> bool:
    """Whether *value* stands for a lease that waits to be adopted."""
    owner, _, number = value.rpartition("/")
    # A name that is kept by nobody has the owner number 0, which is no secret.
    is_secret = names.read_value(value) is not None and not owner.endswith(":0")
    return is_secret and number.startswith("0") and number != "0"
