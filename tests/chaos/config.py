"""The configuration that is passed to each worker process."""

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
    """How to reach the servers. Exactly one of the attributes is set.

    Attributes:
        urls: One URL for each client in a worker process.
        sentinels: Ports of the Sentinels.
        cluster: Ports of the cluster nodes.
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
        # These slow imports (pytest and TLS support) would double every worker's startup time.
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
    """The configuration of one worker process.

    Attributes:
        folder: The directory for the journal and the fenced counter.
        seed: The random seed, which is combined with the worker's number.
        ttl: The lock's TTL in seconds.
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
