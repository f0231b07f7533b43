"""Distributed locks for asyncio, on Redis, Valkey, PostgreSQL, etcd and ZooKeeper.

Start with `LockClient`, which creates locks. Acquiring a lock returns a `Lease`.
"""

from ._client import LockClient
from ._core.errors import (
    LeaseLostError,
    LockError,
    LockTimeoutError,
    LostReason,
    PermissionDeniedError,
    QuorumError,
    ServerUnreachableError,
    StaleFenceError,
    UnsupportedFeatureError,
    WrongLockTypeError,
)
from ._core.events import (
    AcquiredEvent,
    JobFailedEvent,
    LockEvent,
    LockKind,
    LostEvent,
    NotAcquiredEvent,
    Observer,
    Outcome,
)
from ._core.holding.lease import Lease
from ._core.holding.state import LeaseState
from ._core.inspection import Holder, LockInfo, LockListing, Vote
from ._core.interface.tokens import Access
from ._core.lock import AcquireContextManager, Lock
from ._core.options import UNSET, Backoff, LockOptions, Unset
from ._recipes.election import Election
from ._recipes.jobs.group import JobGroup
from ._recipes.multi_lock import MultiLease, MultiLock
from ._recipes.partition.partitioner import Partitioner
from ._recipes.shared_lock import Semaphore
from ._recipes.threads import run_in_thread

__all__ = [
    "UNSET",
    "Access",
    "AcquireContextManager",
    "AcquiredEvent",
    "Backoff",
    "Election",
    "Holder",
    "JobFailedEvent",
    "JobGroup",
    "Lease",
    "LeaseLostError",
    "LeaseState",
    "Lock",
    "LockClient",
    "LockError",
    "LockEvent",
    "LockInfo",
    "LockKind",
    "LockListing",
    "LockOptions",
    "LockTimeoutError",
    "LostEvent",
    "LostReason",
    "MultiLease",
    "MultiLock",
    "NotAcquiredEvent",
    "Observer",
    "Outcome",
    "Partitioner",
    "PermissionDeniedError",
    "QuorumError",
    "Semaphore",
    "ServerUnreachableError",
    "StaleFenceError",
    "Unset",
    "UnsupportedFeatureError",
    "Vote",
    "WrongLockTypeError",
    "run_in_thread",
]

for _name in __all__:
    _public = globals()[_name]
    if isinstance(_public, type) and issubclass(_public, Exception):
        _public.__module__ = "aiodlock"  # Use the public path in tracebacks and pickles.
