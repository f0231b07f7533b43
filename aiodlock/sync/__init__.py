"""Blocking locks for Django, Flask, Celery and scripts.

These classes run the async client on one background thread per process. Blocking and async code
therefore share the same locks, queues and fencing tokens. Import exceptions and other types, such
as `LockTimeoutError` and `Backoff`, from `aiodlock`.
"""

from ._client import LockClient, LockOptions
from ._fence import SqlFence
from ._lock import Lease, Lock, MultiLease, MultiLock, Semaphore

__all__ = [
    "Lease",
    "Lock",
    "LockClient",
    "LockOptions",
    "MultiLease",
    "MultiLock",
    "Semaphore",
    "SqlFence",
]
