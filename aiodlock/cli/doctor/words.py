"""How `aiodlock doctor` says what it has seen: makes and versions, keys, amounts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

UNTESTED_SERVERS: Final = ("dragonfly", "kvrocks", "garnet", "keydb")
"""Servers that speak the same protocol, and are not tested."""

_MAX_KEYS_SHOWN: Final = 3


def detect_product(info: dict[str, str]) -> tuple[str, str]:
    """Who made it, with the version; those who imitate Redis give themselves away by a key."""
    for server in UNTESTED_SERVERS:
        if f"{server}_version" in info:
            return server.capitalize(), info[f"{server}_version"]
    if info.get("valkey_version"):
        return "Valkey", info["valkey_version"]
    if "keydb" in info.get("executable", ""):
        return "Keydb", info.get("redis_version", "")
    return "Redis", info.get("redis_version", "")


def is_older(version: str, minimum: tuple[int, int]) -> bool:
    """Whether *version* is before *minimum*; one that is no version is not."""
    parts = version.split(".")
    if len(parts) < 2 or not (parts[0].isdecimal() and parts[1].isdecimal()):
        return False
    return (int(parts[0]), int(parts[1])) < minimum


def parse_pubsub_buffer_limit(limits: str) -> float:
    """The hard limit for pubsub out of `normal 0 0 0 slave ... pubsub 33554432 8388608 60`."""
    fields = limits.split()
    if "pubsub" not in fields[:-1]:
        return 0
    hard_limit = fields[fields.index("pubsub") + 1]
    return int(hard_limit) if hard_limit.isdecimal() else 0


def pluralize(number: float, noun: str) -> str:
    """`1 key`, `2 keys`."""
    return f"{number:.0f} {noun}" if number == 1 else f"{number:.0f} {noun}s"


def format_key_sample(keys: Iterable[str]) -> str:
    """The first of *keys*, whatever bytes are in them."""
    printable = [
        key.encode(errors="surrogateescape").decode(errors="backslashreplace") for key in keys
    ]
    return ", ".join(sorted(printable)[:_MAX_KEYS_SHOWN]) + (
        ", ..." if len(printable) > _MAX_KEYS_SHOWN else ""
    )


def format_size(number: float) -> str:
    """Bytes, as people say it."""
    for unit in ("B", "kB", "MB"):
        if number < 999.5:
            return f"{number:.3g} {unit}"
        number /= 1024
    return f"{number:.0f} GB"


def format_seconds(number: float) -> str:
    """Seconds, or milliseconds where that is more to read."""
    if number >= 1:
        return f"{number:.1f} s"
    number *= 1000
    return f"{number:.0f} ms" if number >= 10 else f"{number:.2g} ms"
