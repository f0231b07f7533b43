"""What a worker process is told to do."""

from __future__ import annotations

import dataclasses
import json
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any, Self

from redis.asyncio import Redis, RedisCluster

from aiodlock import LockClient

REQUEST_TIMEOUT_S = 0.6


@dataclass(frozen=True)
class ServerAddresses:
    """Where the locks are: one of *urls*, *sentinels* and *cluster* says it.

    Attributes:
        urls: One for each client of a process.
        sentinels: Ports.
        cluster: Ports.
    """

    urls: tuple[str, ...] = ()
    sentinels: tuple[int, ...] = ()
    cluster: tuple[int, ...] = ()

    async def open_clients(self, stack: AsyncExitStack, label: str) -> list[LockClient]:
        clients: list[LockClient] = []
        for number in range(2):
            options: dict[str, Any] = {
                "label": f"{label}.{number}",
                "request_timeout": REQUEST_TIMEOUT_S,
            }
            if self.urls:
                client = LockClient.from_url(self.urls[number % len(self.urls)], **options)
            else:
                client = LockClient(await self._open_redis(stack), **options)
            clients.append(await stack.enter_async_context(client))
        return clients

    async def _open_redis(self, stack: AsyncExitStack) -> Redis | RedisCluster:
        # Not for the others, who would start twice as slowly: these import pytest, and for TLS.
        from aiodlock.testing import lock_server
        from tests.support.servers.redis import LocalCluster, SentinelDeployment

        ports = self.sentinels or self.cluster
        servers = [lock_server("--port", str(port)) for port in ports]
        if self.sentinels:
            return await stack.enter_async_context(SentinelDeployment([], list(servers)).client())
        redis = LocalCluster(list(servers), []).client()
        stack.push_async_callback(redis.aclose)
        return redis


@dataclass(frozen=True)
class WorkerConfig:
    """What one worker process is to do.

    Attributes:
        folder: Where its journal and the resource are.
        seed: Of its chances, together with its number.
        ttl: Seconds.
    """

    servers: ServerAddresses
    name: str
    folder: str
    number: int
    seed: int
    tasks: int
    ttl: float

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        fields = json.loads(text)
        servers = {key: tuple(value) for key, value in fields.pop("servers").items()}
        return cls(servers=ServerAddresses(**servers), **fields)
