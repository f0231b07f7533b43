"""How a name stands in etcd: a key `<prefix><name>/<owner token>` for each who holds or waits.

The oldest key holds. Its create revision is the fencing token. `etcdctl lock` has the same rule.
"""

from __future__ import annotations

import re
import time
from base64 import b64decode, b64encode
from typing import Final, NamedTuple

from ..._core import tokens
from .connection import Json

OLDEST_FIRST: Final = {"sort_target": "CREATE", "sort_order": "ASCEND"}
NEWEST_FIRST: Final = {"sort_target": "CREATE", "sort_order": "DESCEND"}

_ESCAPES: Final = str.maketrans({"/": "%2F", "%": "%25"})
_PAYLOAD_PATTERN: Final = re.compile(r"[0-9]{12} ([0-9]{1,12}\.[0-9]{3})")
_COOLDOWN_MARKER: Final = "kept"
_COOLDOWN_PATTERN: Final = re.compile(rf"[0-9]{{12}} {_COOLDOWN_MARKER}")


class LockEntry(NamedTuple):
    """One key; `key` is in base64, as it travels."""

    key: str
    token: str
    revision: int
    lease_id: str
    payload: str

    @property
    def is_cooldown(self) -> bool:
        """Whether the lock was released, and the key only remains for a cooldown."""
        return bool(_COOLDOWN_PATTERN.fullmatch(self.payload))

    @property
    def owner(self) -> str:
        """Its owner token; nobody's where the name only stays taken."""
        return tokens.make_cooldown_token(self.token) if self.is_cooldown else self.token

    @property
    def value(self) -> str:
        """What stands for it on any store; of another library's key, its last part."""
        value = tokens.format_value(self.owner, self.revision)
        return value if tokens.parse_value(value) else self.owner

    @property
    def waited(self) -> float:
        """Seconds since it was written, by two wall clocks: only for people."""
        payload_match = _PAYLOAD_PATTERN.fullmatch(self.payload)
        return max(0.0, time.time() - float(payload_match[1])) if payload_match else 0.0


def parse_entries(response: Json) -> list[LockEntry]:
    """Those in the answer to a range."""
    return [
        LockEntry(
            kv["key"],
            decode_base64(kv["key"]).rpartition("/")[2],
            int(kv["create_revision"]),
            kv.get("lease", "0"),
            decode_base64(kv.get("value", "")),
        )
        for kv in response.get("kvs", ())
    ]


def build_payload(sequence: int, *, is_cooldown: bool = False) -> str:
    """What a key holds after the write with that *sequence*; a later one compares as greater."""
    return encode_base64(
        f"{sequence:012} {_COOLDOWN_MARKER if is_cooldown else format(time.time(), '.3f')}"
    )


def build_path(prefix: str, name: str) -> str:
    """What the keys of *name* have before their slash."""
    return prefix + name.translate(_ESCAPES)


def build_prefix_range(key_prefix: str) -> Json:
    """The range of all keys that begin so: up to the byte 255, which no text has."""
    return {
        "key": encode_base64(key_prefix or "\0"),
        "range_end": encode_base64(key_prefix + "\udcff"),
    }


def compare_create_revision(key_range: Json, revision: int) -> Json:
    """The condition that *key_range* were made at that revision; 0: that there are none."""
    return {**key_range, "target": "CREATE", "result": "EQUAL", "create_revision": revision}


def encode_base64(text: str) -> str:
    """In base64."""
    return b64encode(text.encode(errors="surrogateescape")).decode()


def decode_base64(text: str) -> str:
    """Out of base64; whatever bytes they are, `encode_base64` gives them back."""
    return b64decode(text).decode(errors="surrogateescape")
