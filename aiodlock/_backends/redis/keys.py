"""Map lock names to Redis keys and channels."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from ..._core.validation import validate_name

# Redis Cluster picks a key's hash slot from the text between braces. Escape any braces in a lock
# name, because they could put the keys of one lock in different slots.
_ESCAPES: Final = str.maketrans({"{": "%7B", "}": "%7D", "%": "%25"})


class LockKeys(NamedTuple):
    """The Redis keys of one lock.

    All of the keys are in the same cluster hash slot. See `lua/acquire.lua` for their contents.
    """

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
    """Return the Pub/Sub channel that tells a client when one of its waiters gets a lock."""
    return f"{build_channel_prefix(prefix)}{client_id}"


def build_channel_prefix(prefix: str) -> str:
    """Return the prefix that the notification channels of all clients share."""
    return f"{prefix}inbox:"


def parse_lock_name(key: str, prefix: str) -> str | None:
    """Return the lock name for a lock key or a queue key, or None for any other key."""
    lock_key = key.removesuffix(":queue")
    escaped = lock_key.removeprefix(prefix)[1:-1]
    name = re.sub("%(7B|7D|25)", lambda escape: chr(int(escape[1], 16)), escaped)
    try:
        # Rebuild the key from the name and compare the two. This rejects keys such as `{a}b}` and
        # `{100%}`, which aiodlock would never create.
        return name if build_keys(prefix, validate_name(name)).lock == lock_key else None
    except ValueError:
        return None


def escape_glob(text: str) -> str:
    """Escape `text` for use in a SCAN pattern."""
    return re.sub(r"([*?\[\]\\^])", r"\\\1", text)
