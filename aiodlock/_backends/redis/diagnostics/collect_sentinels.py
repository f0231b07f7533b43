"""Ask each Sentinel in a URL who it is, and how it monitors the service."""

import asyncio
from contextlib import suppress
from typing import Any

from redis.asyncio import Redis
from redis.asyncio.sentinel import MasterNotFoundError
from redis.exceptions import ResponseError

from ..connection.resp import decode_text
from ..connection.sentinel.failures import classify_failure, describe_unknown_service
from ..url import RedisUrl, close_client
from .facts import SentinelFacts, ServiceFacts


async def collect_service_facts(url: RedisUrl, timeout: float) -> ServiceFacts:
    """Query all Sentinels concurrently, for at most `timeout` seconds.

    Errors are stored in the result instead of raised.
    """
    service = ServiceFacts(url.service)

    async def collect(address: str, sentinel: Redis) -> None:
        try:
            async with asyncio.timeout(timeout):
                service.sentinels[address] = await _query(sentinel, url.service)
        except Exception as error:  # A server that is not a Sentinel can send any reply.
            service.errors[address] = classify_failure(error).description

    client: Any = url.create_client()
    try:
        sentinels = client.connection_pool.sentinel_manager.sentinels
        addresses = map(str, url.endpoints)
        await asyncio.gather(*map(collect, addresses, sentinels, strict=True))
    finally:
        await close_client(client)
    return service


async def _query(sentinel: Any, service_name: str) -> SentinelFacts:
    states = await sentinel.sentinel_masters()
    state = states.get(service_name)
    if state is None:
        raise MasterNotFoundError(describe_unknown_service(states))
    sentinel_id = None
    with suppress(ResponseError):  # Locks do not need this command, so an ACL may deny it.
        sentinel_id = decode_text(await sentinel.execute_command("SENTINEL", "MYID"))
    return SentinelFacts(
        sentinel_id=sentinel_id,
        known_count=int(state["num-other-sentinels"]) + 1,
        quorum=int(state["quorum"]),
        down_after_ms=int(state["down-after-milliseconds"]),
    )
