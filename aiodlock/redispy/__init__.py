"""A drop-in replacement for redis-py's async lock.

To use it, pass `Lock` to redis-py: `redis.lock("x", timeout=10, lock_class=Lock)`.
"""

from ._lock import Lock

__all__ = ["Lock"]
