"""Deletes keys: a lone one at once, and those that come meanwhile by one request.

Else a thousand blocks that end together would not all be released within `request_timeout`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from ..._core.store import NoAnswer
from .gateway import Gateway, Json


@dataclass(slots=True)
class _Batch:
    keys: list[Json] = field(default_factory=list)
    answers: list[Json] = field(default_factory=list)
    over: asyncio.Event = field(default_factory=asyncio.Event)


class Deletions:
    """The first of a batch sends it. Bound: a key for each release that is under way."""

    def __init__(self, etcd: Gateway) -> None:
        self._etcd = etcd
        self._turn = asyncio.Lock()
        self._next = _Batch()

    async def delete(self, key: str, *, alone: bool) -> bool:
        """Whether it was there. When its quota is full, etcd may only take one that is *alone*."""
        if alone:
            (said,) = await self._send([{"key": key}])
        else:
            said = await self._join({"key": key})
        return int(said.get("deleted", 0)) > 0

    async def _join(self, key: Json) -> Json:
        batch, index = self._next, len(self._next.keys)
        batch.keys.append(key)
        if index == 0:
            try:
                async with self._turn:
                    self._next = _Batch()
                    batch.answers = await self._send(batch.keys)
            finally:
                batch.over.set()
                if self._next is batch:  # Its time was over before its turn came.
                    self._next = _Batch()
        await batch.over.wait()
        if not batch.answers:
            raise NoAnswer("a request for several releases failed")
        return batch.answers[index]

    async def _send(self, keys: list[Json]) -> list[Json]:
        if len(keys) == 1:
            return [await self._etcd.ask("kv/deleterange", keys[0])]
        txn = {"success": [{"request_delete_range": key} for key in keys]}
        said = await self._etcd.ask("kv/txn", txn)
        return [each["response_delete_range"] for each in said["responses"]]
