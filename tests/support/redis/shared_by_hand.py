"""One name that several may hold, worked by single script calls with hand-made owner tokens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from redis.asyncio import Redis

from tests.support.redis.script_driver import BaseScriptDriver


class SharedKeyState(NamedTuple):
    """What stands in the keys; `ttls_ms` has those that exist, -1: without a TTL."""

    holders: dict[str, int]
    grants: dict[str, int]
    queue: list[str]
    waiter_deadlines: dict[str, int]
    ttls_ms: dict[str, int]


class SharedScriptDriver(BaseScriptDriver):
    """The scripts of shares, called for one name; what they answer, and what they leave."""

    _acquire_script = "shared_acquire"

    def __init__(self, redis: Redis, name: str = "x") -> None:
        super().__init__(redis, name)
        self.all_keys = (*self.keys, self.keys.grants)

    async def acquire_all(self, *tokens: str, ttl_ms: int = 30_000) -> list[int]:
        """Polls that must all be granted; their fencing tokens."""
        return [(await self.expect_granted(token, ttl_ms=ttl_ms)).fencing_token for token in tokens]

    async def enqueue(self, *tokens: str) -> None:
        """Polls that must all be refused."""
        for token in tokens:
            await self.expect_refused(token)

    async def release(
        self, token: str, *, mode: str = "0", client_id: str = "nobody"
    ) -> tuple[bool, list[str]]:
        """Whether it held, and which of the client's own waiters entered."""
        args = token, mode, self._channel_prefix, client_id
        reply = await self._run_script("shared_release", self.all_keys, *args)
        return bool(reply[0]), reply[1:]

    async def extend(self, token: str, fencing_token: int, *, ttl_ms: int = 30_000) -> int | None:
        """The ms left; None: that grant does not stand."""
        keys = self.keys.lock, self.keys.grants
        args = token, str(ttl_ms), str(fencing_token)
        is_owned, *remaining_ms = await self._run_script("shared_extend", keys, *args)
        return int(remaining_ms[0]) if is_owned else None

    async def state(self) -> SharedKeyState:
        """All five keys, read in one transaction."""
        lock, _, queue, alive = self.keys
        async with self.redis.pipeline(transaction=True) as pipe:
            for key in (lock, self.keys.grants, queue, alive):
                pipe.zrange(key, 0, -1, withscores=True)
            for key in self.all_keys:
                pipe.pttl(key)
            replies = await pipe.execute()
        holders, grants, waiters, deadlines = (
            {member: int(score) for member, score in scores} for scores in replies[:4]
        )
        key_names = (*self.keys._fields, "grants")
        ttls_ms = {
            key_name: ttl for key_name, ttl in zip(key_names, replies[4:], strict=True) if ttl != -2
        }
        return SharedKeyState(holders, grants, list(waiters), deadlines, ttls_ms)

    async def holders(self) -> list[str]:
        """Their owner tokens, sorted."""
        return sorted((await self.state()).holders)

    async def expire_holders(self, *tokens: str) -> None:
        """As if the lives of these holders had ended a moment ago."""
        past = await self.now_ms() - 1
        await self.redis.zadd(self.keys.lock, dict.fromkeys(tokens, past), xx=True)

    async def refresh_waiter(self, token: str, waiter_ttl_ms: int) -> None:
        """As if this waiter had polled a moment ago."""
        deadline_ms = await self.now_ms() + waiter_ttl_ms
        await self.redis.zadd(self.keys.alive, {token: deadline_ms})
        await self.redis.pexpire(self.keys.alive, 12_000)
        await self.redis.pexpire(self.keys.queue, 12_000)


def queue_length_is(redis: Redis, count: int) -> Callable[[], Awaitable[bool]]:
    """For `until`: whether so many wait for the name `x`."""

    async def has_length() -> bool:
        return int(await redis.zcard("aiodlock:{x}:queue")) == count

    return has_length
