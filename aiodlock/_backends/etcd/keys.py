"""How a name stands in etcd: a key `<prefix><name>/<owner token>` for each who holds or waits.

The oldest key holds. Its create revision is the fencing token. `etcdctl lock` has the same rule.
"""

from __future__ import annotations

import re
import time
from base64 import b64decode, b64encode
from typing import Final, NamedTuple

from ..._core import tokens as names
from .connection import Json

OLDEST_FIRST: Final = {"sort_target": "CREATE", "sort_order": "ASCEND"}
NEWEST_FIRST: Final = {"sort_target": "CREATE", "sort_order": "DESCEND"}

_ESCAPES: Final = str.maketrans({"/": "%2F", "%": "%25"})
_NOTE: Final = re.compile(r"[0-9]{12} ([0-9]{1,12}\.[0-9]{3})")
_KEPT: Final = "kept"
_COOLDOWN: Final = re.compile(rf"[0-9]{{12}} {_KEPT}")


class Entry(NamedTuple):
    """One key; `key` is in base64, as it travels."""

    key: str
    token: str
    revision: int
    life_id: str
    note: str

    @property
    def is_cooldown(self) -> bool:
        """Whether the lock was released, and the key only remains for a cooldown."""
        return bool(_COOLDOWN.fullmatch(self.note))

    @property
    def owner(self) -> str:
        """Its owner token; nobody's where the name only stays taken."""
        return names.retired(self.token) if self.is_cooldown else self.token

    @property
    def value(self) -> str:
        """What stands for it on any store; of another library's key, its last part."""
        value = names.value_of(self.owner, self.revision)
        return value if names.read_value(value) else self.owner

    @property
    def waited(self) -> float:
        """Seconds since it was written, by two wall clocks: only for people."""
        found = _NOTE.fullmatch(self.note)
        return max(0.0, time.time() - float(found[1])) if found else 0.0


def entries(said: Json) -> list[Entry]:
    """Those in the answer to a range."""
    return [
        Entry(
            kv["key"],
            decoded(kv["key"]).rpartition("/")[2],
            int(kv["create_revision"]),
            kv.get("lease", "0"),
            decoded(kv.get("value", "")),
        )
        for kv in said.get("kvs", ())
    ]


def note(number: int, *, is_kept: bool = False) -> str:
    """What a key holds after the write with that *number*; a later one compares as greater."""
    return encoded(f"{number:012} {_KEPT if is_kept else format(time.time(), '.3f')}")


def path_of(prefix: str, name: str) -> str:
    """What the keys of *name* have before their slash."""
    return prefix + name.translate(_ESCAPES)


def under(begin: str) -> Json:
    """The range of all keys that begin so: up to the byte 255, which no text has."""
    return {"key": encoded(begin or "\0"), "range_end": encoded(begin + "\udcff")}


def created(keys: Json, revision: int) -> Json:
    """The condition that *keys* were made at that revision; 0: that there are none."""
    return {**keys, "target": "CREATE", "result": "EQUAL", "create_revision": revision}


def encoded(text: str) -> str:
    """In base64."""
    return b64encode(text.encode(errors="surrogateescape")).decode()


def decoded(text: str) -> str:
    """Out of base64; whatever bytes they are, `encoded` gives them back."""
    return b64decode(text).decode(errors="surrogateescape")
