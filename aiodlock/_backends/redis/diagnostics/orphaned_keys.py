"""Find leftover and invalid keys under aiodlock's key prefix.

The scan is limited in duration and in the number of keys that it examines.
"""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Final

from ...._core import tokens
from ..keys import build_marker_key, escape_glob, is_counter_key, parse_lock_name
from .facts import KeyScanResult, format_server_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .connection import ProbeConnection

# The COUNT argument for SCAN. With this value, each SCAN call blocks the server for about 0.1 ms.
_SCAN_COUNT: Final = 500
_MAX_SCAN_CALLS: Final = 2000
_SCAN_TIMEOUT_S: Final = 3.0
# The maximum number of keys to check, not counting fencing counters. A busy server can have up to
# 16,384 counters, which would otherwise use up the limit before any lock was checked.
_MAX_KEYS: Final = 2000
# A valid fencing counter is below this value. Keep it in sync with `fencing_counter.lua`.
_COUNTER_LIMIT: Final = 9 * 10**15
# How much of a lock's value to read. Every value that aiodlock writes is shorter than this.
_MAX_VALUE_BYTES: Final = 255
_MAX_QUEUES: Final = 50
_MAX_WAITERS: Final = 100

# Maps the suffix of a key's name to the Redis data types that are valid for that key.
_TYPES_BY_SUFFIX: Final = {
    "": ("string", "zset"),  # A zset for read-write locks and semaphores, otherwise a string.
    ":queue": ("zset",),
    ":alive": ("zset",),
    ":grants": ("zset",),
    ":result": ("string",),
}


async def scan_for_suspect_keys(probe: ProbeConnection) -> None:
    """Scan for leftover and invalid keys, and store the result in `probe.facts.key_scan`.

    Nothing is stored if the server rejects the commands that the scan needs.
    """
    scanned = await _scan_keys(probe)
    if scanned is None:
        return
    keys, is_complete = scanned
    result = KeyScanResult(len(keys), is_complete)
    deadline = time.monotonic() + _SCAN_TIMEOUT_S
    for start in range(0, len(keys), _SCAN_COUNT):
        if time.monotonic() > deadline:
            result.key_count, result.is_complete = start, False
            break
        if not await _record_suspect_keys(probe, keys[start : start + _SCAN_COUNT], result):
            return
    queues = [key for key in keys if key.endswith(":queue") and key not in result.wrong_type]
    for queue in queues[:_MAX_QUEUES]:
        if await _is_abandoned_queue(probe, queue):
            result.abandoned_queues.append(queue)
    probe.facts.key_scan = result


async def _scan_keys(probe: ProbeConnection) -> tuple[list[str], bool] | None:
    """Return the keys that start with aiodlock's prefix, and whether the list is complete.

    Fencing counters are at the end of the list. If the server rejects SCAN, return None.
    """
    pattern = escape_glob(probe.config.prefix) + "*"
    keys: set[str] = set()  # SCAN may return duplicates.
    counters: set[str] = set()
    cursor, deadline = "0", time.monotonic() + _SCAN_TIMEOUT_S
    for _ in range(_MAX_SCAN_CALLS):
        reply = await probe.execute("SCAN", "SCAN", cursor, "MATCH", pattern, "COUNT", _SCAN_COUNT)
        if reply is None:
            return None
        cursor = str(reply[0])
        for key in reply[1]:
            (counters if is_counter_key(key, probe.config.prefix) else keys).add(key)
        if cursor == "0" or len(keys) > _MAX_KEYS or time.monotonic() > deadline:
            break
    return sorted(keys)[:_MAX_KEYS] + sorted(counters), cursor == "0" and len(keys) <= _MAX_KEYS


async def _record_suspect_keys(
    probe: ProbeConnection, keys: Sequence[str], result: KeyScanResult
) -> bool:
    """Check `keys`, and record any leftover or invalid ones in `result`.

    Return False if the server rejects the TYPE or PTTL command.
    """
    replies = await probe.execute_many(
        *(("TYPE", key) for key in keys), *(("PTTL", key) for key in keys)
    )
    errors = [format_server_error(reply) for reply in replies if isinstance(reply, Exception)]
    if errors:
        probe.facts.unavailable["TYPE"] = errors[0]
        return False
    lock_keys: list[str] = []
    counters: list[str] = []
    for key, key_type, ttl_ms in zip(keys, replies, replies[len(keys) :], strict=False):
        if ttl_ms == -2:
            continue  # The key was deleted after the scan.
        if key == build_marker_key(probe.config.prefix) or "}:revoked:" in key:
            # Skip the keys in which the `failover_grace` option stores its own state.
            continue
        suffix = key[key.rfind("}") + 1 :]
        is_counter = is_counter_key(key, probe.config.prefix)
        if not is_counter and (
            suffix not in _TYPES_BY_SUFFIX
            or parse_lock_name(key.removesuffix(suffix), probe.config.prefix) is None
        ):
            result.unrecognized.append(key)
            continue
        if ttl_ms == -1:
            result.no_ttl.append(key)
        if is_counter:
            (counters if key_type == "string" else result.invalid_counters).append(key)
        elif key_type not in _TYPES_BY_SUFFIX[suffix]:
            result.wrong_type.append(key)
        elif not suffix and key_type == "string":
            lock_keys.append(key)
    await _record_invalid_values(probe, lock_keys, counters, result)
    return True


async def _record_invalid_values(
    probe: ProbeConnection, lock_keys: Sequence[str], counters: Sequence[str], result: KeyScanResult
) -> None:
    for key, value in (await _read_values(probe, lock_keys)).items():
        if value and tokens.parse_lock_value(value) is None:
            result.foreign.append(key)
    for key, value in (await _read_values(probe, counters)).items():
        # A counter that has expired since the scan is read as an empty string. Do not report it.
        if value and not (re.fullmatch("[0-9]{1,16}", value) and int(value) < _COUNTER_LIMIT):
            result.invalid_counters.append(key)


async def _read_values(probe: ProbeConnection, keys: Sequence[str]) -> dict[str, str]:
    """Return each key's value, truncated in case another program has stored a very long one."""
    if not keys:
        return {}
    replies = await probe.execute_many(*(("GETRANGE", key, 0, _MAX_VALUE_BYTES) for key in keys))
    values = {}
    for key, reply in zip(keys, replies, strict=True):
        if isinstance(reply, Exception):
            probe.facts.unavailable["GETRANGE"] = format_server_error(reply)
        else:
            values[key] = reply
    return values


async def _is_abandoned_queue(probe: ProbeConnection, queue: str) -> bool:
    """Return whether all waiters in `queue` have expired and the queue's lock is free."""
    lock = queue.removesuffix(":queue")
    exists, waiters, server_time = await probe.execute_many(
        ("EXISTS", lock), ("ZRANGE", queue, 0, _MAX_WAITERS - 1), ("TIME",)
    )
    if (
        isinstance(waiters, Exception)
        or isinstance(server_time, Exception)
        or exists
        or not waiters
    ):
        return False
    now_ms = int(server_time[0]) * 1000 + int(server_time[1]) // 1000
    scores = await probe.execute_many(*(("ZSCORE", f"{lock}:alive", waiter) for waiter in waiters))
    # The `:alive` sorted set stores each waiter's expiry time. Redis may evict that set while the
    # waiters are still running, so a waiter with no expiry time does not count as expired.
    return all(isinstance(score, str) and float(score) < now_ms for score in scores)
