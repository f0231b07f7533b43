"""Distributed locks for asyncio, on Redis, Valkey, PostgreSQL, etcd and ZooKeeper.

To read the code, follow a name down: `_client` makes a lock (`_core/lock`), whose acquisition
(`_core/session`) waits (`_core/waiting`) until the store (`_backends/redis/store`) grants it: by a
call (`calls`) that is sent (`connection/caller`, `link`) to a script (`lua/acquire.lua`). Then
back up: a `LeaseController` stands behind the lease (`_core/hold`, `lease`), which the watchdog (`watchdog`)
extends until its block ends (`block`).
"""

from ._client import LockClient
from ._core.errors import (
    LeaseLostError,
    LockError,
    LockTimeout,
    LostReason,
    NotAllowedError,
    QuorumError,
    ServerUnreachable,
    WrongLockTypeError,
)
from ._core.events import JobFailedEvent, LockEvent, LostEvent, NotAcquiredEvent, Observer
from ._core.lease import Lease
from ._core.lock import Lock, LockInfo, Vote
from ._core.options import Backoff
from ._recipes.election import Election, Leader, Term
from ._recipes.multi_lock import MultiLease, MultiLock
from ._recipes.partition.partitioner import Partitioner
from ._recipes.shared_lock import Holder, ReadLock, Semaphore, SharedInfo, WriteLock
from ._recipes.threads import run_in_thread

__all__ = [
    "Backoff",
    "Election",
    "Holder",
    "JobFailedEvent",
    "Leader",
    "Lease",
    "LeaseLostError",
    "Lock",
    "LockClient",
    "LockError",
    "LockEvent",
    "LockInfo",
    "LockTimeout",
    "LostEvent",
    "LostReason",
    "MultiLease",
    "MultiLock",
    "NotAcquiredEvent",
    "NotAllowedError",
    "Observer",
    "Partitioner",
    "QuorumError",
    "ReadLock",
    "Semaphore",
    "ServerUnreachable",
    "SharedInfo",
    "Term",
    "Vote",
    "WriteLock",
    "WrongLockTypeError",
    "run_in_thread",
]

for _public in (globals()[_name] for _name in __all__):
    if isinstance(_public, type) and issubclass(_public, Exception):
        _public.__module__ = "aiodlock"  # In tracebacks, and when it is pickled.
