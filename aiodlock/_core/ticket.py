"""A lease on its way to another process, as text."""

from __future__ import annotations

import base64
from typing import NamedTuple

from . import tokens


class Ticket(NamedTuple):
    """What stands in the lock named *name* while its lease waits to be adopted.

    It has an owner token of its own, for others may have seen that of the lease, and a zero before
    the fencing token: the same to `parse_value`, but unlike any lease.
    """

    name: str
    value: str

    def __str__(self) -> str:
        """What the user passes on; safe in JSON and in URLs."""
        packed = base64.urlsafe_b64encode(f"{self.value} {self.name}".encode())
        return packed.decode().rstrip("=")

    @classmethod
    def parse(cls, text: object) -> Ticket:
        """*text* if it is a ticket's; the words never have a part of it."""
        requirement = "a ticket must be the str that lease.hand_over() returned"
        if not isinstance(text, str):
            raise TypeError(f"{requirement}; got a {type(text).__qualname__}")
        try:
            packed = base64.b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True)
            value, _, name = packed.decode().partition(" ")
            if is_ticket(value):
                return cls(tokens.validate_name(name), value)
        except ValueError:
            pass
        raise ValueError(f"{requirement}; got another text of {len(text)} characters")

    @classmethod
    def create(cls, name: str, holder: str, fencing_token: int) -> Ticket:
        """A new one, for the lease that *holder* has."""
        owner_token = tokens.format_owner_token(holder, next(tokens.generate_secret_numbers()))
        return cls(name, f"{owner_token}/0{fencing_token}")

    @property
    def fencing_token(self) -> int:
        """That of the lease which was handed over."""
        return int(self.value.rpartition("/")[2])

    def make_adopter_token(self, holder: str, number: int) -> str:
        """An owner token by which `is_adopted_by` knows whoever adopted it."""
        return f"{holder}:{self._adoption_marker}{number % 10**10:010}"

    def is_adopted_by(self, current_value: str) -> bool:
        """Whether the lease that has the value *current_value* came of this ticket."""
        return current_value.partition("/")[0].rpartition(":")[2].startswith(self._adoption_marker)

    @property
    def _adoption_marker(self) -> str:
        return f"{self.fencing_token % 10**10:010}"


def is_ticket(value: str) -> bool:
    """Whether *value* stands for a lease that waits to be adopted."""
    owner, _, number = value.rpartition("/")
    # A name that is kept by nobody has the owner number 0, which is no secret.
    is_secret = tokens.parse_value(value) is not None and not owner.endswith(":0")
    return is_secret and number.startswith("0") and number != "0"
