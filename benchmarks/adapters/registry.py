"""Registry of the benchmark clients, with their options and unsupported workloads."""

from __future__ import annotations

import importlib
import importlib.metadata
import importlib.util
import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from . import isolated_install
from .base import CommandProfile, LockAdapter


@dataclass(frozen=True)
class AdapterSpec:
    """Describes one client: a library in a specific configuration.

    Attributes:
        module: The module in this package that defines `class_name`, or a Node.js script.
        requirement: The distribution name and import name of an optional dependency.
        isolation: The library's separate installation, if it cannot share the environment.
        unsupported: The workloads that the library cannot run, each with a reason.
    """

    label: str
    module: str
    class_name: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    requirement: tuple[str, str] | None = None
    isolation: isolated_install.IsolatedInstall | None = None
    uvloop: bool = False
    unsupported: Mapping[str, str] = field(default_factory=dict)
    profile: CommandProfile = field(default_factory=CommandProfile)

    @property
    def is_node(self) -> bool:
        return self.module.endswith(".mjs")

    def create_adapter(self) -> LockAdapter:
        """Import and create the adapter. This may change `sys.path`, so call it in a subprocess."""
        if self.isolation is not None:
            sys.path.insert(0, str(self.isolation.path))
        module = importlib.import_module(f"{__package__}.{self.module}")
        return cast(LockAdapter, getattr(module, self.class_name)(**self.options))

    def get_skip_reason(self) -> str | None:
        """Return the reason why the client cannot run on this machine, or None if it can."""
        if self.isolation is not None:
            return self.isolation.get_skip_reason()
        if self.module == "aiodlock_reference" and REFERENCE_PATH_VARIABLE not in os.environ:
            return "no reference commit was given"
        for distribution, module in filter(
            None, (self.requirement, UVLOOP_REQUIREMENT if self.uvloop else None)
        ):
            if importlib.util.find_spec(module) is None:
                return f"{distribution} is not installed"
        return None

    def get_version(self) -> str | None:
        """Return the version of the library's distribution, if it has one."""
        if self.isolation is not None:
            return self.isolation.get_version()
        return importlib.metadata.version(self.requirement[0]) if self.requirement else None


REFERENCE_PATH_VARIABLE: Final = "AIODLOCK_BENCHMARK_REFERENCE"
"""The environment variable that names a directory with another commit of aiodlock."""
UVLOOP_REQUIREMENT: Final = ("uvloop", "uvloop")
NO_WATCHDOG_REASON: Final = "does not extend leases automatically"
NO_QUEUE_REASON: Final = "does not support waiting"
_NO_WATCHDOG: Final = {"held_leases": NO_WATCHDOG_REASON, "client_memory": NO_WATCHDOG_REASON}
_NO_QUEUE: Final = {
    "contended": NO_QUEUE_REASON,
    "idle_waiters": NO_QUEUE_REASON,
    "queue_memory": NO_QUEUE_REASON,
    **_NO_WATCHDOG,
}
_SET_PROFILE: Final = CommandProfile(frozenset({"set"}))
_LARGE_POOL: Final = {"max_connections": 5000}


def _with_uvloop(spec: AdapterSpec) -> AdapterSpec:
    return replace(spec, label=f"{spec.label}, on uvloop", uvloop=True)


_AIODLOCK: Final = AdapterSpec(
    "aiodlock, using `acquire()` and `release()`", "aiodlock", "AiodlockAdapter"
)
_REDIS_PY: Final = AdapterSpec(
    "redis-py Lock",
    "redis_py",
    "RedisPyLockAdapter",
    unsupported=_NO_WATCHDOG,
    profile=_SET_PROFILE,
)
_BASELINE: Final = AdapterSpec(
    "Baseline (plain commands on a raw connection)",
    "baseline",
    "MinimalBaseline",
    unsupported=_NO_QUEUE,
    profile=_SET_PROFILE,
)
_SCRIPT_BASELINE: Final = AdapterSpec(
    "Baseline (aiodlock's Lua scripts on a raw connection)", "baseline", "ScriptBaseline"
)

CLIENTS: Final[dict[str, AdapterSpec]] = {
    "aiodlock": _AIODLOCK,
    "aiodlock-with": AdapterSpec(
        "aiodlock, using `async with`", "aiodlock", "ContextManagerAdapter"
    ),
    "failover-grace": AdapterSpec(
        "aiodlock, with `failover_grace`", "aiodlock", "FailoverGraceAdapter"
    ),
    "max-stall": AdapterSpec("aiodlock, with `max_stall`", "aiodlock", "MaxStallAdapter"),
    "aiodlock-uvloop": _with_uvloop(_AIODLOCK),
    "aiodlock-reference": AdapterSpec(
        "aiodlock, reference commit", "aiodlock_reference", "AiodlockAdapter"
    ),
    "reader": AdapterSpec(
        "aiodlock, read lock", "aiodlock", "SharedLockAdapter", {"lock_type": "read_lock"}
    ),
    "readers-together": AdapterSpec(
        "aiodlock, one read lock shared by all tasks",
        "aiodlock",
        "SharedLockAdapter",
        {"lock_type": "read_lock", "name": "all"},
    ),
    "writer": AdapterSpec(
        "aiodlock, write lock", "aiodlock", "SharedLockAdapter", {"lock_type": "write_lock"}
    ),
    "semaphore": AdapterSpec(
        "aiodlock, semaphore",
        "aiodlock",
        "SharedLockAdapter",
        {"lock_type": "semaphore", "permits": 5},
    ),
    "quorum": AdapterSpec(
        "aiodlock, Redlock without fencing tokens", "aiodlock", "QuorumAdapter", {"fencing": False}
    ),
    "quorum-fenced": AdapterSpec(
        "aiodlock, Redlock with fencing tokens", "aiodlock", "QuorumAdapter", {"fencing": True}
    ),
    "redis-py": _REDIS_PY,
    "redis-py-pool": replace(
        _REDIS_PY, label="redis-py Lock, with a larger connection pool", options=_LARGE_POOL
    ),
    "redis-py-uvloop": _with_uvloop(_REDIS_PY),
    "aiodlock-sync": AdapterSpec("aiodlock.sync", "blocking", "AiodlockSyncAdapter"),
    "redis-py-sync": replace(
        _REDIS_PY,
        label="redis-py blocking Lock",
        module="blocking",
        class_name="BlockingRedisPyAdapter",
    ),
    "raw": AdapterSpec(
        "redis-py, plain commands without its Lock class",
        "redis_py",
        "RawCommandsAdapter",
        _LARGE_POOL,
        unsupported=_NO_QUEUE,
        profile=_SET_PROFILE,
    ),
    "fifo": AdapterSpec(
        "redis-fifo-lock, with a larger connection pool",
        "redis_fifo_lock",
        "RedisFifoLockAdapter",
        _LARGE_POOL,
        requirement=("redis-fifo-lock", "redis_fifo_lock"),
    ),
    "python-redis-lock": AdapterSpec(
        "python-redis-lock, in threads",
        "python_redis_lock",
        "PythonRedisLockAdapter",
        requirement=("python-redis-lock", "redis_lock"),
        profile=CommandProfile(frozenset({"get", "set"}), script_commands=frozenset({"get"})),
    ),
    "python-redis-lock-renewing": AdapterSpec(
        "python-redis-lock, in threads, with auto-renewal",
        "python_redis_lock",
        "PythonRedisLockAdapter",
        {"always_renew": True},
        requirement=("python-redis-lock", "redis_lock"),
        profile=CommandProfile(frozenset({"get", "set"}), script_commands=frozenset({"get"})),
    ),
    "pottery": AdapterSpec(
        "pottery AIORedlock, with a larger connection pool",
        "pottery",
        "PotteryAdapter",
        _LARGE_POOL,
        requirement=("pottery", "pottery"),
        unsupported=_NO_WATCHDOG,
        profile=_SET_PROFILE,
    ),
    "coredis": AdapterSpec(
        "coredis Lock",
        "coredis",
        "CoredisAdapter",
        requirement=("coredis", "coredis"),
        unsupported=_NO_WATCHDOG,
        profile=_SET_PROFILE,
    ),
    "redis-lock-py": AdapterSpec(
        "redis-lock-py, with a larger connection pool",
        "redis_lock_py",
        "RedisLockPyAdapter",
        _LARGE_POOL,
        isolation=isolated_install.REDIS_LOCK_PY,
        unsupported=_NO_WATCHDOG,
        profile=_SET_PROFILE,
    ),
    "aioredlock": AdapterSpec(
        "aioredlock",
        "aioredlock",
        "AioredlockAdapter",
        isolation=isolated_install.AIOREDLOCK,
        unsupported=_NO_WATCHDOG,
    ),
    "redlock-ng": AdapterSpec(
        "redlock-ng AsyncRedlock",
        "redlock_ng",
        "RedlockNgAdapter",
        isolation=isolated_install.REDLOCK_NG,
        unsupported=_NO_WATCHDOG,
        profile=_SET_PROFILE,
    ),
    "node-redlock": AdapterSpec(
        "Node.js redlock with ioredis",
        "redlock.mjs",
        isolation=isolated_install.REDLOCK,
        unsupported={
            **_NO_WATCHDOG,
            "lock_memory": "not implemented in the Node.js worker",
            "queue_memory": "not implemented in the Node.js worker",
        },
    ),
    "baseline": _BASELINE,
    "baseline-uvloop": _with_uvloop(_BASELINE),
    "baseline-scripts": _SCRIPT_BASELINE,
    "baseline-redis-py": AdapterSpec(
        "Baseline (aiodlock's Lua scripts on a redis-py connection)",
        "baseline",
        "RedisPyScriptBaseline",
        unsupported=_NO_QUEUE,
    ),
    "baseline-scripts-uvloop": _with_uvloop(_SCRIPT_BASELINE),
    "baseline-quorum": AdapterSpec(
        "Redlock baseline (plain commands on raw connections)",
        "baseline_quorum",
        "MinimalQuorumBaseline",
        unsupported=_NO_QUEUE,
        profile=_SET_PROFILE,
    ),
    "baseline-quorum-scripts": AdapterSpec(
        "Redlock baseline (aiodlock's Lua scripts on raw connections)",
        "baseline_quorum",
        "ScriptQuorumBaseline",
        unsupported=_NO_QUEUE,
    ),
    "baseline-quorum-redis-py": AdapterSpec(
        "Redlock baseline (aiodlock's Lua scripts on redis-py connections)",
        "baseline_quorum",
        "ScriptQuorumBaseline",
        {"use_redis_py": True},
        unsupported=_NO_QUEUE,
    ),
    "baseline-quorum-all": AdapterSpec(
        "Redlock baseline (plain commands, waiting for every server)",
        "baseline_quorum",
        "MinimalQuorumBaseline",
        {"wait_for_all": True},
        unsupported=_NO_QUEUE,
        profile=_SET_PROFILE,
    ),
    "none": AdapterSpec("no lock (control)", "no_lock", "NoLockAdapter"),
}

EXCLUDED_PEERS: Final = {
    "aioredlock-py": (
        "supports only one server, and its dependency aioredis 2 fails to import on Python 3.11"
    ),
    "configurable-redlock": "is pottery's AIORedlock with different arguments",
    "pyredlock": "contacts servers one at a time and is slower than every measured library",
    "redlock": (
        "is synchronous, contacts servers one at a time and is slower than every measured library"
    ),
    "redlock-plus": (
        "is synchronous, starts new threads for each request "
        "and is slower than every measured library"
    ),
    "redlock-py": (
        "is synchronous, contacts servers one at a time and is slower than every measured library"
    ),
}
"""Quorum libraries that were evaluated but are not benchmarked, each with a reason."""
