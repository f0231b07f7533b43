"""Deletes keys, many by one request: thousands of blocks may end at the same moment.

A task of its own sends them, also when their callers have stopped waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from ..._core.backend import TransientError
from ..._core.errors import LockError
from .connection import EtcdGateway, Json

_MAX_BATCH_SIZE: Final = 128  # The default of etcd's --max-txn-ops.


class DeleteBatcher:
    """Bound: a key for each release; the first request that fails ends them all."""

    def __init__(self, gateway: EtcdGateway) -> None:
        self._gateway = gateway
        self._pending: dict[str, asyncio.Future[bool | None]] = {}
        self._send_task: asyncio.Task[None] | None = None

    def delete(self, key: str) -> asyncio.Future[bool | None]:
        """Comes to whether it was there; to None if we do not know whether it is gone."""
        if not self._pending:
            self._send_task = asyncio.create_task(self._send_all(), name="aiodlock request")
        return self._pending.setdefault(key, asyncio.Future())

    async def drain(self) -> None:
        """Wait until all are sent."""
        if self._send_task is not None:
            await asyncio.wait((self._send_task,))

    async def _send_all(self) -> None:
        try:
            with contextlib.suppress(TransientError, LockError):
                while keys := list(self._pending)[:_MAX_BATCH_SIZE]:
                    for key, response in zip(keys, await self._send_batch(keys), strict=True):
                        self._pending.pop(key).set_result(int(response.get("deleted", 0)) > 0)
        finally:
            while self._pending:
                self._pending.popitem()[1].set_result(None)

    async def _send_batch(self, keys: list[str]) -> list[Json]:
        if len(keys) == 1:
            return [await self._gateway.request("kv/deleterange", {"key": keys[0]})]
        txn = {"success": [{"request_delete_range": {"key": key}} for key in keys]}
        response = await self._gateway.request("kv/txn", txn)
        return [item["response_delete_range"] for item in response["responses"]]
