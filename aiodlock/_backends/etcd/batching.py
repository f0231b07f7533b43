"""Deletes keys, many by one request: thousands of blocks may end at the same moment.

A task of its own sends them, also when their callers have stopped waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from ..._core.backend import NoAnswer
from ..._core.errors import LockError
from .connection import Gateway, Json

_BATCH_MAX: Final = 128  # The default of etcd's --max-txn-ops.


class Deletions:
    """Bound: a key for each release; the first request that fails ends them all."""

    def __init__(self, etcd: Gateway) -> None:
        self._etcd = etcd
        self._waiting: dict[str, asyncio.Future[bool | None]] = {}
        self._sender: asyncio.Task[None] | None = None

    def delete(self, key: str) -> asyncio.Future[bool | None]:
        """Comes to whether it was there; to None if we do not know whether it is gone."""
        if not self._waiting:
            self._sender = asyncio.create_task(self._send_all(), name="aiodlock request")
        return self._waiting.setdefault(key, asyncio.Future())

    async def drain(self) -> None:
        """Wait until all are sent."""
        if self._sender is not None:
            await asyncio.wait((self._sender,))

    async def _send_all(self) -> None:
        try:
            with contextlib.suppress(NoAnswer, LockError):
                while keys := list(self._waiting)[:_BATCH_MAX]:
                    for key, said in zip(keys, await self._send(keys), strict=True):
                        self._waiting.pop(key).set_result(int(said.get("deleted", 0)) > 0)
        finally:
            while self._waiting:
                self._waiting.popitem()[1].set_result(None)

    async def _send(self, keys: list[str]) -> list[Json]:
        if len(keys) == 1:
            return [await self._etcd.ask("kv/deleterange", {"key": keys[0]})]
        txn = {"success": [{"request_delete_range": {"key": key}} for key in keys]}
        said = await self._etcd.ask("kv/txn", txn)
        return [each["response_delete_range"] for each in said["responses"]]
