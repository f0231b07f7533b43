"""Tries whatever a lock needs to be allowed, on a key of a random name that is gone afterwards.

Trying is better than asking (`ACL DRYRUN`): it works on every server, for every user, and also
finds a server that takes no writes from anybody.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final

from redis.exceptions import MovedError, RedisError, ResponseError

from ...._core import tokens
from ...._core.errors import NotAllowedError
from ..connection.protocol import LuaScript, compute_sha1, translate_error
from ..keys import build_keys
from .facts import format_server_error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .connection import ProbeConnection

_INSPECT_SCRIPT: Final = LuaScript("inspect")
_INSPECT_SHA: Final = compute_sha1(_INSPECT_SCRIPT.source)
_INSPECT_ARGS: Final = ("5", *["key"] * 5, "0")
_CANDIDATE_KEY_COUNT: Final = (
    256  # of which one is in a slot of this node's, in clusters of a usual size
)
_PROBE_KEY_TTL_MS: Final = 5000  # of the key that is written, should we end before we can delete it

# On a key that is not there, and without effect: XX writes to what exists only.
_REQUIRED_COMMANDS: Final[tuple[tuple[str, ...], ...]] = (
    ("EXISTS", "key"),
    ("GET", "key"),
    ("SET", "key", "", "XX", "GET"),
    ("DEL", "key"),
    ("PTTL", "key"),
    ("EXPIRE", "key", "12"),
    ("PEXPIRE", "key", "12000"),
    ("ZADD", "key", "XX", "0", ""),
    ("ZREM", "key", ""),
    ("ZSCORE", "key", ""),
    ("ZRANK", "key", ""),
    ("ZRANGE", "key", "0", "0"),
    ("ZRANGEBYSCORE", "key", "0", "0"),
    ("ZCARD", "key"),
    ("TIME",),
    ("EVAL", _INSPECT_SCRIPT.source, *_INSPECT_ARGS),
    ("EVALSHA", _INSPECT_SHA, *_INSPECT_ARGS),
)
# The last one says something about the command behind it, so none may follow that minds.
_CLUSTER_COMMANDS: Final = (("CLUSTER", "SLOTS"), ("COMMAND", "COUNT"), ("ASKING",))


async def probe_permissions(probe: ProbeConnection) -> Sequence[str]:
    """Note what is refused, and whether a key can be written.

    Returns:
        The call by which to measure: a script of ours that only reads, where that is possible.
    """
    facts = probe.facts
    key, is_local = await _pick_probe_key(probe)
    templates = _REQUIRED_COMMANDS + (_CLUSTER_COMMANDS if facts.is_clustered else ())
    commands = [tuple(key if arg == "key" else arg for arg in template) for template in templates]
    replies = await probe.execute_many(*commands)
    facts.denied = _find_denied_rules(commands, replies, probe.config.prefix)
    rules = facts.denied.keys()
    if is_local and not {"+set", "+del", f"~{probe.config.prefix}*"} & rules:
        await _probe_write(probe, key)
    if is_local and not facts.write_error:
        _record_failures(probe, commands, replies)
    script_rules = {f"+{name}" for name in ("evalsha", "eval", "time", "get", "exists", "zcard")}
    if is_local and not {*script_rules, f"~{probe.config.prefix}*"} & rules:
        return commands[_REQUIRED_COMMANDS.index(("EVALSHA", _INSPECT_SHA, *_INSPECT_ARGS))]
    return ("PING",)


async def _pick_probe_key(probe: ProbeConnection) -> tuple[str, bool]:
    """A key that nobody has, in a slot of this node's; with whether there is one."""
    candidate_names = [f"doctor:{tokens.generate_client_id()}" for _ in range(_CANDIDATE_KEY_COUNT)]
    keys = [build_keys(probe.config.prefix, name).lock for name in candidate_names]
    if not probe.facts.is_clustered:
        return keys[0], True
    replies = await probe.execute_many(*(("EXISTS", key) for key in keys))
    for key, reply in zip(keys, replies, strict=True):
        if not isinstance(reply, MovedError):
            return key, True
    return keys[0], False


def _find_denied_rules(
    commands: list[tuple[str, ...]], replies: list[Any], prefix: str
) -> dict[str, str]:
    """By the rule that is missing, the server's words."""
    denied = {}
    for command, reply in zip(commands, replies, strict=True):
        if not isinstance(reply, Exception):
            continue
        if not isinstance(translate_error(reply, ""), NotAllowedError):
            continue
        message = str(reply)
        # A refusal inside the script is not of the script: its own command is refused by itself.
        if command[0].startswith("EVAL") and command[0].lower() not in message.lower():
            continue
        denied[_get_acl_rule(command, message, prefix)] = message
    return denied


def _record_failures(
    probe: ProbeConnection, commands: list[tuple[str, ...]], replies: list[Any]
) -> None:
    """Note what failed although it is not forbidden: some proxies know few commands."""
    failed: dict[str, list[str]] = {}
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, Exception) and not isinstance(
            translate_error(reply, ""), NotAllowedError
        ):
            failed.setdefault(format_server_error(reply), []).append(command[0])
    for message, command_names in failed.items():
        probe.facts.failed[", ".join(command_names)] = message


def _get_acl_rule(command: tuple[str, ...], message: str, prefix: str) -> str:
    if "access a key" in message or "of the keys" in message:
        return f"~{prefix}*"
    name = command[0].lower()
    if name == "asking":
        return name
    return f"+{name}|{command[1].lower()}" if name == "cluster" else f"+{name}"


async def _probe_write(probe: ProbeConnection, key: str) -> None:
    """Write the key, with a ttl from the same command, and delete it."""
    probe.check_deadline()
    try:
        await probe.redis.set(key, "", px=_PROBE_KEY_TTL_MS)
        probe.facts.write_error = ""
    except ResponseError as error:
        probe.facts.write_error = format_server_error(error)
    finally:
        with contextlib.suppress(RedisError, OSError):
            await probe.redis.delete(key)
