"""The record of leases, which keeps locks on a server with a `volatile-*` eviction policy.

`lua/record.lua` explains how it works. This module adds it to the script calls.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Final

from ..keys import LockKeys
from .protocol import LuaScript, Request, ScriptCall, SimpleScriptCall, pack_args

RECORD_REQUIRED: Final = [-1]
"""The reply of `record_check.lua` to a client that must repeat its call with the record."""

_FORGET: Final = LuaScript("record_forget")
# The names of the scripts that read or write a lock's key. The two discard scripts are missing,
# because they must use only one key.
_WRAPPED_SCRIPTS: Final = frozenset({
    "acquire", "adopt", "confirm", "extend", "hand_over", "inspect", "release",
    "release_with_cooldown", "restore", "run_once", "shared_acquire", "shared_confirm",
    "shared_extend", "shared_release", "store_result",
})  # fmt: skip
_EXTEND_SCRIPTS: Final = frozenset({"extend", "shared_extend"})
_MOVABLE_SCRIPTS: Final = _EXTEND_SCRIPTS | {"hand_over", "release_with_cooldown"}


class LeaseRecord:
    """Adds the record to one client's script calls.

    Args:
        get_keys: Returns the keys for a lock's name.
    """

    def __init__(self, get_keys: Callable[[str], LockKeys]) -> None:
        self._get_keys = get_keys

    def wrap(self, call: ScriptCall, request: Request) -> Request:
        """Return the request to send in place of `request`."""
        if call.skips_record or call.script.name not in _WRAPPED_SCRIPTS:
            return request
        names = call.get_names()
        packed_keys = b"".join([_pack_keys(self._get_keys(name)) for name in names])
        return request.wrap(
            _wrap_script(request.script),
            key_count=4 * len(names),
            packed_keys=packed_keys,
            arg_count=2,
            packed_args=_pack_trailing_args(len(names), call.script.name == "inspect"),
        )

    def build_forget_call(self, call: ScriptCall) -> ScriptCall | None:
        """Return the call that removes a lock from the record, unless `call` only extends it."""
        if call.script.name in _EXTEND_SCRIPTS:
            return None
        keys = self._get_keys(call.name)
        return SimpleScriptCall(_FORGET, call.name, [keys.record], keys.lock)


def can_skip_record(call: ScriptCall) -> bool:
    """Return whether leaving out the record would let `call` run while its hash slot moves."""
    return call.script.name in _MOVABLE_SCRIPTS and not call.skips_record


@functools.cache
def _wrap_script(script: LuaScript) -> LuaScript:
    if script.name == "inspect":
        script = LuaScript(script.name)  # Leave out `record_check.lua`.
    return LuaScript("record", main=script)


# The next two functions are cached because they run for every request, usually with the same input.
@functools.lru_cache(maxsize=1024)
def _pack_keys(keys: LockKeys) -> bytes:
    # The lock's own key stays first, because a proxy routes a script by its first key.
    return pack_args(keys.lock, keys.grants, keys.fence, keys.record)


@functools.lru_cache(maxsize=128)
def _pack_trailing_args(lock_count: int, is_read_only: bool) -> bytes:
    return pack_args(str(lock_count), "1" if is_read_only else "0")
