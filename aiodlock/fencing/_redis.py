"""Claims in Redis or Valkey, for data that lives there."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from importlib import resources
from typing import Any, Final, cast

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.client import Pipeline

from .._backends.redis.compat import check_resp3_support
from .._backends.redis.connection.protocol import wrap_as_redis_error
from .._backends.redis.connection.sentinel import execute_on_primary, uses_sentinel
from ._grant import Grant, StaleFenceError, SupportsFencing, to_grant, validate_name

_MAX_PREFIX_BYTES: Final = 128
_MIN_TTL_S: Final = 0.01
_MAX_TTL_S: Final = 1e12  # its ms stay exact with the server's clock added
_MAX_COMMAND_ARGS: Final = 1000  # of one command; Lua's unpack ends at about 8000
_ESCAPES: Final = str.maketrans({"{": "%7B", "}": "%7D", "%": "%25"})

CommandArg = str | bytes | int | float


class RedisFence:
    """Claims on the server where the data is, beside the data.

    The fence of the name `invoice:42` is the key `aiodlock-fence:{invoice:42}`. On a cluster, data
    that it guards needs the same hash tag, as in `{invoice:42}:paid`. It has no TTL, for a fence
    that expires lets latecomers in: delete it together with the data.

    Args:
        redis: A `redis.asyncio.Redis` or `RedisCluster`; it stays yours to close. Its server need
            not be the lock's. With `protocol=3` it needs redis-py 6.2.
        prefix: What every key begins with: at most 128 UTF-8 bytes, without `{` and `}`.

    Raises:
        TypeError, ValueError: An argument is not what is allowed.
    """

    def __init__(self, redis: Redis | RedisCluster, *, prefix: str = "aiodlock-fence:") -> None:
        if not isinstance(redis, Redis | RedisCluster):
            raise TypeError(f"redis must be a redis.asyncio.Redis or RedisCluster; got {redis!r}")
        check_resp3_support(redis)
        if not isinstance(prefix, str):
            raise TypeError(f"prefix must be a str; got {prefix!r}")
        if len(prefix.encode()) > _MAX_PREFIX_BYTES or set("{}") & set(prefix):
            raise ValueError(
                f"prefix must be at most {_MAX_PREFIX_BYTES} UTF-8 bytes without {{ and }}; "
                f"got {prefix!r}"
            )
        self._redis = redis
        self._prefix = prefix

    def key(self, name: str) -> str:
        """The fence's key for *name*; no server call.

        Override it where your data's keys have another hash tag. `{`, `}` and `%` in the name are
        percent-encoded.
        """
        return f"{self._prefix}{{{name.translate(_ESCAPES)}}}"

    async def claim(self, lease: SupportsFencing) -> None:
        """Let this section in if nobody newer, or it itself, was: call it before the first read.

        One script call, which may be sent again after a lost reply. A section claims once: refused
        with its own token as the stored one, an earlier call of the section has claimed.

        Args:
            lease: A `Lease`, a `Term` or a `Grant`.

        Raises:
            StaleFenceError: The stored token is as large, or larger.
            TypeError, ValueError: *lease* is not what is allowed.
            redis.RedisError: The server did not answer, or refused.

        Cancellation: the server may or may not have stored the claim. Nothing but a newer lease can
        claim then.
        Source: Kleppmann, "How to do distributed locking" (2016), on fencing; the claim before the
            first read is this library's.
        """
        grant = to_grant(lease)
        stored = await self._run_script(
            _CLAIM_SCRIPT, self.key(grant.name), grant.fencing_token, _generate_request_id()
        )
        if stored is not None:
            raise _make_stale_error(grant, stored)

    async def write(self, lease: SupportsFencing, *commands: Sequence[CommandArg]) -> list[Any]:
        """Run *commands* in one step, if the token of this section still stands.

        One script call. A check apart from its writes would protect nothing, in a pipeline or MULTI
        as well: an error there does not stop the other commands. A command that fails ends the
        call, and those before it stay done. redis-py may send a call again after a lost reply:
        prefer commands that may be run twice, or a client without retries.

        Args:
            lease: The one that claimed.
            commands: Each a list or tuple of at most 1000 words, as in `("HSET", key, "paid", 1)`.
                None of them: only the check.

        Returns:
            The reply of each, as a script gets it.

        Raises:
            StaleFenceError: Another token is stored, or none; nothing was run.
            TypeError, ValueError: An argument is not what is allowed.
            redis.RedisError: The server did not answer, or refused a command.

        Cancellation: the server may or may not have run them all.
        """
        grant = to_grant(lease)
        reply = await self._run_script(
            _WRITE_SCRIPT, self.key(grant.name), *_build_write_args(grant, commands)
        )
        return self.replies(lease, reply)

    def queue(
        self, pipeline: Pipeline, lease: SupportsFencing, *commands: Sequence[CommandArg]
    ) -> None:
        """Put a `write` into a pipeline of yours, as one of its commands.

        No server call. It guards the commands given here, and nothing else in the pipeline, which
        goes on also where this write is refused. What `execute()` returns in its place is for
        `replies`.

        Args:
            pipeline: Of a `redis.asyncio.Redis`, with or without a transaction. (Clients of a
                cluster allow no scripts in pipelines.)
            lease: The one that claimed.
            commands: As for `write`.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
        """
        if not isinstance(pipeline, Pipeline):
            raise TypeError(f"pipeline must come from a redis.asyncio.Redis; got {pipeline!r}")
        grant = to_grant(lease)
        arguments = cast(Any, _build_write_args(grant, commands))
        pipeline.eval(_WRITE_SCRIPT, 1, self.key(grant.name), *arguments)

    def replies(self, lease: SupportsFencing, reply: list[Any] | Exception) -> list[Any]:
        """What the commands of a `queue` returned, out of its *reply* in a pipeline's.

        Raises:
            StaleFenceError: Another token is stored, or none; nothing of it was run.
            redis.RedisError: The reply itself, where `execute(raise_on_error=False)` left one.
        """
        if isinstance(reply, Exception):
            raise reply
        succeeded, payload = reply
        if not succeeded:
            raise _make_stale_error(to_grant(lease), payload)
        return list(payload)

    async def claim_once(self, name: str, *, ttl: float | None = None) -> bool:
        """Whether this is the first claim of *name*: a task's id, to do the task at most once.

        One script call, which may be sent again after a lost reply. Who dies after it has claimed,
        and not done the task. Needs no lock. The key is `aiodlock-fence:once:{name}`.

        Args:
            name: 1 to 512 UTF-8 bytes.
            ttl: Seconds for which the claim stands, at least 0.01: longer than a task may come
                again. Default: for ever.

        Returns:
            True for the first, False for all others.

        Raises:
            TypeError, ValueError: An argument is not what is allowed.
            redis.RedisError: The server did not answer, or refused.

        Cancellation: the server may or may not have stored the claim.
        """
        key = f"{self._prefix}once:{{{validate_name(name).translate(_ESCAPES)}}}"
        return bool(
            await self._run_script(_CLAIM_ONCE_SCRIPT, key, _generate_request_id(), _to_ttl_ms(ttl))
        )

    async def _run_script(self, script: str, key: str, *arguments: CommandArg) -> Any:
        # By text: no NOSCRIPT to come back from, and the text is short.
        with wrap_as_redis_error():
            if uses_sentinel(self._redis):
                return await execute_on_primary(self._redis, "EVAL", script, 1, key, *arguments)
            return await self._redis.eval(script, 1, key, *cast(Any, arguments))


def _load_script(name: str) -> str:
    return resources.files(__package__).joinpath(f"lua/{name}.lua").read_text("utf-8")


_CLAIM_SCRIPT: Final = _load_script("claim")
_WRITE_SCRIPT: Final = _load_script("write")
_CLAIM_ONCE_SCRIPT: Final = _load_script("once")


def _generate_request_id() -> str:
    return secrets.token_hex(8)


def _make_stale_error(grant: Grant, stored: str | bytes | None) -> StaleFenceError:
    return StaleFenceError(
        name=grant.name,
        fencing_token=grant.fencing_token,
        stored_token=None if stored is None else int(stored),
    )


def _build_write_args(grant: Grant, commands: Sequence[Sequence[CommandArg]]) -> list[CommandArg]:
    """The arguments of `write.lua`."""
    arguments = (
        argument for command in commands for argument in (len(_validate_command(command)), *command)
    )
    return [grant.fencing_token, *arguments]


def _validate_command(command: Sequence[CommandArg]) -> Sequence[CommandArg]:
    if not isinstance(command, list | tuple):
        raise TypeError(f"Each command must be a list or tuple; got {command!r}")
    if not 0 < len(command) <= _MAX_COMMAND_ARGS:
        raise ValueError(
            f"Each command must have 1 to {_MAX_COMMAND_ARGS} elements; got {len(command)}"
        )
    return command


def _to_ttl_ms(ttl: float | None) -> int:
    if ttl is None:
        return 0
    if isinstance(ttl, bool) or not isinstance(ttl, int | float):
        raise TypeError(f"ttl must be a number of seconds, or None; got {ttl!r}")
    if not _MIN_TTL_S <= ttl <= _MAX_TTL_S:
        raise ValueError(
            f"ttl must be at least {_MIN_TTL_S} and at most {_MAX_TTL_S:g} s; got {ttl!r}"
        )
    return round(ttl * 1000)
