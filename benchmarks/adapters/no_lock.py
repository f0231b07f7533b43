"""No lock at all: what the checker of overlaps must find."""

from __future__ import annotations

from ..harness.worker_process import WorkerConfig
from .base import BaseAdapter, LockHandle


class NoLockAdapter(BaseAdapter):
    """Everybody is let in at once."""

    async def open(self, config: WorkerConfig) -> None:
        pass

    def create_handle(self, name: str, ttl_s: float) -> LockHandle:
        async def noop(_: object = None) -> None:
            pass

        return LockHandle(noop, noop)

    async def aclose(self) -> None:
        pass
