"""From the names that people use to keys and channels."""

from __future__ import annotations

from typing import Final, NamedTuple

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
