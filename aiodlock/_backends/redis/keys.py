"""Map lock names to Redis keys and channels."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from ..._core.validation import validate_name

# A brace in a name would change the hash tag, and could spread a lock's keys over cluster slots.
_ESCAPES: Final = str.maketrans({"{": "%7B", "}": "%7D", "%": "%25"})


class LockKeys(NamedTuple):
    """The keys of one lock, which all share a hash slot. `lua/acquire.lua` describes them."""

    lock: str
    fence: str
    queue: str
    alive: str

    @property
    def grants(self) -> str:
        """The key that stores the fencing token of each holder of a shared lock."""
        return f"{self.lock}:grants"

    @property
    def result(self) -> str:
        """The key that stores the cached result of `once()`."""
        return f"{self.lock}:result"


def build_keys(prefix: str, name: str) -> LockKeys:
    """Return the keys of lock `name`, with `{`, `}` and `%` in the name percent-encoded."""
    lock = f"{prefix}{{{name.translate(_ESCAPES)}}}"
    return LockKeys(lock, f"{lock}:fence", f"{lock}:queue", f"{lock}:alive")


def build_channel(prefix: str, client_id: str) -> str:
    """Return the channel on which a client receives hand-off notifications."""
    return f"{build_channel_prefix(prefix)}{client_id}"


def build_channel_prefix(prefix: str) -> str:
    """Return the common prefix of all clients' hand-off channels."""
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
