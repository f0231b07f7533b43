"""A lease on its way to another process, as text.

Names, holders and owner tokens: the same on every store.
"""

from __future__ import annotations

import base64
import re
import secrets
import string
import struct
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from .validation import validate_name

# Of a value that another library wrote, so many characters are shown.
_MAX_FOREIGN_VALUE_CHARS: Final = 128
_VALUE_PATTERN: Final = re.compile(
    r"([A-Za-z0-9._-]{1,64}:[0-9a-f]{32}):([0-9]{1,20}(?:[rw]|s[0-9]{1,10})?)/([0-9]{1,20})"
)

Access = Literal["reading", "writing", "permit"]
_ACCESS_BY_SUFFIX: Final[dict[str, Access]] = {"r": "reading", "w": "writing", "s": "permit"}


def generate_client_id() -> str:
    """128 random bits in hexadecimal."""
    return secrets.token_hex(16)


def generate_secret_numbers() -> Iterator[int]:
    """64 random bits each, never 0: what makes an owner token a secret.

    Drawn by the hundred, for the system call costs more than they do.
    """
    while True:
        yield from filter(None, struct.unpack("100Q", secrets.token_bytes(800)))


class LockValue(NamedTuple):
    """What a lock's key holds, read: `<owner token>/<fencing token>`."""

    owner_token: str
    fencing_token: int
    holder: str

    @property
    def client_id(self) -> str:
        return self.holder.partition(":")[2]


def parse_value(text: str) -> LockValue | None:
    """The parts of a value of ours; None for one that another library wrote."""
    match = _VALUE_PATTERN.fullmatch(text)
    if match is None:
        return None
    holder, number, fencing_token = match.groups()
    return LockValue(f"{holder}:{number}", int(fencing_token), holder)


def format_holder(label: str, client_id: str) -> str:
    """Who holds, as shown to people."""
    return f"{label}:{client_id}"


def format_owner_token(holder: str, number: int) -> str:
    """Unique to one acquisition of *holder*, who draws *number* from `generate_secret_numbers`."""
    return f"{holder}:{number}"


def parse_holder(owner_token: str) -> str:
    """Who holds, as shown to people."""
    return owner_token.rpartition(":")[0]


def make_cooldown_token(owner_token: str) -> str:
    """What stands in its place where its lease is given up, but its name stays taken.

    Nobody's: no request of that acquisition, however late, finds its token there.
    """
    return f"{parse_holder(owner_token)}:0"


def is_cooldown(text: str) -> bool:
    """Return whether a stored value marks a released lock that cannot be acquired yet."""
    value = parse_value(text)
    return value is not None and value.owner_token == make_cooldown_token(value.owner_token)


def parse_access(owner_token: str) -> Access | None:
    """What it asks for, where several may hold: its tail says so. None: a plain lock."""
    for letter in owner_token.rpartition(":")[2].strip("0123456789"):
        return _ACCESS_BY_SUFFIX.get(letter)
    return None


def parse_limit(owner_token: str) -> float:
    """How many holders it bears, itself included; readers: of themselves one, beside a writer."""
    permits = owner_token.rpartition("s")[2]
    return int(permits) if parse_access(owner_token) == "permit" else 1


def format_value(owner_token: str, fencing_token: int) -> str:
    """What a lock's key holds; `parse_value` reads it."""
    return f"{owner_token}/{fencing_token}"


def describe_holder(text: str) -> str:
    """Who holds, as shown to people; never a whole owner token of ours.

    What another wrote is cut, and what would make a new line in a log, or move a terminal's
    cursor, is escaped.
    """
    value = parse_value(text)
    if value is not None:
        return value.holder
    escaped = (
        text[:_MAX_FOREIGN_VALUE_CHARS]
        .encode(errors="surrogateescape")
        .decode(errors="backslashreplace")
    )
    escaped = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in escaped)
    return f"{escaped}..." if len(text) > _MAX_FOREIGN_VALUE_CHARS else escaped


def make_default_label(hostname: str, pid: int) -> str:
    """A label for clients that were given none: where to look for the holder."""
    allowed_chars = string.ascii_letters + string.digits + "._-"
    host = "".join(c if c in allowed_chars else "-" for c in hostname)[:48]
    return f"{host or 'host'}-{pid}"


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
                return cls(validate_name(name), value)
        except ValueError:
            pass
        raise ValueError(f"{requirement}; got another text of {len(text)} characters")

    @classmethod
    def create(cls, name: str, holder: str, fencing_token: int) -> Ticket:
        """A new one, for the lease that *holder* has."""
        owner_token = format_owner_token(holder, next(generate_secret_numbers()))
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
    is_secret = parse_value(value) is not None and not owner.endswith(":0")
    return is_secret and number.startswith("0") and number != "0"
