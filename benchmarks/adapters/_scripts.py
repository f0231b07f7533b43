"""The scripts that the floors send."""

from __future__ import annotations

from typing import Final

from aiodlock._backends.redis.connection.protocol import LuaScript
from aiodlock._backends.redis.connection.protocol import compute_sha1 as sha

__all__ = ["COMPARE_AND_DELETE", "read_script", "sha"]

COMPARE_AND_DELETE: Final = (
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
)


def read_script(name: str) -> str:
    """The text of one of aiodlock's scripts."""
    return LuaScript(name).source
