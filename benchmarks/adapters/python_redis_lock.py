"""python-redis-lock: it blocks, so it is used in threads."""

from __future__ import annotations

from redis import Redis
from redis_lock import Lock

from ..harness.worker_process import WorkerConfig
from .base import LockHandle

SPARE_CONNECTIONS = 10


class PythonRedisLockAdapter:
    """`Lock(redis, name, expire=ttl, auto_renewal=True)`, from as many threads as others tasks.

    Only where leases are to be held it extends them: a thread for each.
    """

    is_blocking = True

    async def open(self, config: WorkerConfig) -> None:
        # It waits in a blocking pop for as long as a ttl, redis-py for a reply for 5 s by default.
        self._redis = Redis.from_url(
            config.url, max_connections=config.tasks + SPARE_CONNECTIONS, socket_timeout=None
        )
        self._auto_renewal = config.workload in ("hold", "traced")

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        lock = Lock(self._redis, name, expire=int(ttl_s), auto_renewal=self._auto_renewal)

        async def acquire() -> Lock:
            lock.acquire()
            return lock

        async def release(_: object) -> None:
            lock.release()

        return LockHandle(acquire, release)

    def key_for(self, name: str) -> str:
        return f"lock:{name}"

    def is_held(self, lease: object) -> bool:
        return True

    async def aclose(self) -> None:
        self._redis.close()
