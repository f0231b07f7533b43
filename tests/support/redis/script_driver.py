"""One name that several may hold, worked by single script calls with hand-made owner tokens.

One name on a real server, worked by single script calls with hand-made owner tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, NamedTuple

from redis.asyncio import Redis

from aiodlock import Lease, LockClient
from tests.mutation.mutant import script_source
from tests.support.internals import _keys
from tests.support.polling import wait_until
from tests.support.proxy import ChaosProxy

PREFIX = "aiodlock:"

# Three clients. Their tokens begin alike on purpose: `...:1` must not pass for `...:12`.
CLIENT_1, CLIENT_2, CLIENT_3 = (
    f"{label}:{digit * 32}" for label, digit in (("a", "1"), ("b", "2"), ("c", "3"))
)
TOKEN_A, TOKEN_B, TOKEN_C, TOKEN_D = (
    f"{CLIENT_1}:1",
    f"{CLIENT_2}:1",
    f"{CLIENT_1}:12",
    f"{CLIENT_3}:1",
)


class GrantReply(NamedTuple):
    """An acquire that was granted."""

    fencing_token: int
    ttl_left_ms: int
    already_held: bool


class RefusalReply(NamedTuple):
    """An acquire that was refused."""

    value: str
    ttl_left_ms: int
    queue_position: int
    waiters: int


class LockKeyState(NamedTuple):
    """What stands in the four keys; `ttls_ms` has those that exist, -1: without a TTL."""

    value: str | None
    fencing_token: int | None
    queue: list[str]
    waiter_deadlines: dict[str, int]
    ttls_ms: dict[str, int]

    @property
    def holder(self) -> str | None:
        """The owner token in the lock's key."""
        return None if self.value is None else self.value.partition("/")[0]


class BaseScriptDriver:
    """What there is for each kind of name: polls, clocks, lives that end.

    Args:
        redis: A client with ``decode_responses=True``.
        name: The name, or another one for a second world on the same server.
    """

    _acquire_script: ClassVar[str]

    def __init__(self, redis: Redis, name: str = "name", prefix: str = PREFIX) -> None:
        self.redis = redis
        self.keys = _keys.build_keys(prefix, name)
        self.all_keys: tuple[str, ...] = self.keys
        self._channel_prefix = _keys.build_channel_prefix(prefix)

    async def acquire(
        self, token: str, *, ttl_ms: int = 30_000, waiter_ttl_ms: int = 6_000
    ) -> GrantReply | RefusalReply | None:
        """One poll; ``None``: the token has a tombstone."""
        args = token, str(ttl_ms), str(waiter_ttl_ms), self._channel_prefix
        reply = await self._run_script(self._acquire_script, self.all_keys, *args)
        if reply[0] == -1:
            return None
        if reply[0] == 1:
            assert len(reply) == 4, f"a broken answer: {reply}"
            return GrantReply(reply[1], reply[2], bool(reply[3]))
        return RefusalReply(*reply[1:])

    async def expect_granted(
        self, token: str, *, ttl_ms: int = 30_000, waiter_ttl_ms: int = 6_000
    ) -> GrantReply:
        """A poll that must be granted."""
        reply = await self.acquire(token, ttl_ms=ttl_ms, waiter_ttl_ms=waiter_ttl_ms)
        assert isinstance(reply, GrantReply), f"{token} was refused: {reply}"
        return reply

    async def expect_refused(
        self, token: str, *, ttl_ms: int = 30_000, waiter_ttl_ms: int = 6_000
    ) -> RefusalReply:
        """A poll that must be refused."""
        reply = await self.acquire(token, ttl_ms=ttl_ms, waiter_ttl_ms=waiter_ttl_ms)
        assert isinstance(reply, RefusalReply), f"{token} was not refused: {reply}"
        return reply

    async def now_ms(self) -> int:
        """The server's clock."""
        seconds, micros = await self.redis.time()
        return int(seconds) * 1000 + int(micros) // 1000

    async def expire_waiters(self, *tokens: str) -> None:
        """As if the liveness of these waiters had passed a moment ago."""
        past = await self.now_ms() - 1
        await self.redis.zadd(self.keys.alive, dict.fromkeys(tokens, past))

    async def _run_script(self, script: str, keys: tuple[str, ...], *args: str) -> Any:
        return await self.redis.eval(script_source(script), len(keys), *keys, *args)


class ScriptDriver(BaseScriptDriver):
    """The scripts of locks, called for one name; what they answer, and what they leave."""

    _acquire_script = "acquire"

    async def extend(self, value: str, *, ttl_ms: int = 30_000) -> int | str | None:
        """The ms left; or what stands in the key instead of *value*, if anything does."""
        is_owned, reply = await self._run_script("extend", (self.keys.lock,), str(ttl_ms), value)
        return int(reply) if is_owned else reply

    async def release(
        self, token: str, *, tombstone: bool = False, client_id: str = "nobody"
    ) -> tuple[bool, str | None]:
        """Whether the lock was the token's, and what stands in the key now."""
        args = token, str(int(tombstone)), self._channel_prefix, client_id
        removed, value = await self._run_script("release", self.keys, *args)
        return bool(removed), value

    async def hand_off(
        self, holder: str, waiter: str, *, tombstone: bool = False, client_id: str = "nobody"
    ) -> str:
        """The holder's release, which must hand the lock to *waiter*; the new value."""
        removed, value = await self.release(holder, tombstone=tombstone, client_id=client_id)
        assert removed, f"{holder} did not hold"
        assert (value or "").startswith(f"{waiter}/"), f"handed to {value}, not to {waiter}"
        return str(value)

    async def state(self) -> LockKeyState:
        """All four keys, read in one transaction."""
        lock, fence, queue, alive = self.keys
        async with self.redis.pipeline(transaction=True) as pipe:
            pipe.get(lock)
            pipe.get(fence)
            pipe.zrange(queue, 0, -1)
            pipe.zrange(alive, 0, -1, withscores=True)
            for key in self.keys:
                pipe.pttl(key)
            value, last_fencing_token, waiters, deadlines, *ttls = await pipe.execute()
        return LockKeyState(
            value,
            None if last_fencing_token is None else int(last_fencing_token),
            list(waiters),
            {member: int(score) for member, score in deadlines},
            # -2: no such key.
            {k: ttl for k, ttl in zip(self.keys._fields, ttls, strict=True) if ttl != -2},
        )

    async def expire_lock(self) -> None:
        """As if the holder's time were over."""
        await self.redis.delete(self.keys.lock)


class ScriptHarness(NamedTuple):
    """A name worked by hand, and a client behind a proxy that hears messages and waits for it."""

    driver: ScriptDriver
    proxy: ChaosProxy
    locks: LockClient

    async def start_waiter(self, ttl: float = 30.0, position: int = 0) -> asyncio.Task[Lease]:
        """A task of `locks` that stands in the queue."""
        waiting = asyncio.create_task(self.locks.lock("name", ttl=ttl).acquire())

        async def is_queued() -> bool:
            return len((await self.driver.state()).queue) == position + 1

        await wait_until(is_queued)
        return waiting


def parse_client_id(token: str) -> str:
    """The part of an owner token that names its client's inbox."""
    return token.split(":")[1]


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
