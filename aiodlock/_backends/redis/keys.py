"""From the names that people use to keys and channels."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from ..._core.validation import validate_name

# Braces would move the hash tag, so that a name's keys fell into several slots of a cluster.
_ESCAPES: Final = str.maketrans({"{": "%7B", "}": "%7D", "%": "%25"})


class LockKeys(NamedTuple):
    """The keys of one name; all of them in one hash slot."""

    lock: str
    fence: str
    queue: str
    alive: str

    @property
    def grants(self) -> str:
        """One more, where several may hold: which fencing token each of them has."""
        return f"{self.lock}:grants"

    @property
    def result(self) -> str:
        """One more, where the result of a run is kept."""
        return f"{self.lock}:result"


def build_keys(prefix: str, name: str) -> LockKeys:
    """The keys of *name*; `{`, `}` and `%` in it are percent-encoded."""
    lock = f"{prefix}{{{name.translate(_ESCAPES)}}}"
    return LockKeys(lock, f"{lock}:fence", f"{lock}:queue", f"{lock}:alive")


def build_channel(prefix: str, client_id: str) -> str:
    """The channel on which a client hears of hand-offs."""
    return f"{build_channel_prefix(prefix)}{client_id}"


def build_channel_prefix(prefix: str) -> str:
    """What every inbox channel under *prefix* begins with."""
    return f"{prefix}inbox:"


def parse_lock_name(key: str, prefix: str) -> str | None:
    """Return the name of the lock whose lock key or queue key is `key`, or None."""
    lock_key = key.removesuffix(":queue")
    escaped = lock_key.removeprefix(prefix)[1:-1]
    name = re.sub("%(7B|7D|25)", lambda escape: chr(int(escape[1], 16)), escaped)
    try:
        # Check the round trip: no name maps to `{a}b}` or `{100%}`.
        return name if build_keys(prefix, validate_name(name)).lock == lock_key else None
    except ValueError:
        return None


def escape_glob(text: str) -> str:
    """Escape `text` for use in a SCAN pattern."""
    return re.sub(r"([*?\[\]\\^])", r"\\\1", text)
