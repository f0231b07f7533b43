"""What is said over one connection: taking it from the pool, packing scripts, naming errors."""

from __future__ import annotations

import asyncio
import copy
import hashlib
import itertools
import logging
import re
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from importlib import resources
from typing import Any, Final, Protocol, Self

from redis.asyncio import Connection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import (
    AuthenticationError,
    AuthorizationError,
    NoPermissionError,
    RedisClusterException,
    RedisError,
    ResponseError,
)
from redis.exceptions import ConnectionError as RedisConnectionError

from ...._core.backend import TransientError, make_wrong_type_error
from ...._core.errors import LockError, NotAllowedError
from ...._core.tasks import get_running_loop_or_none

_log = logging.getLogger("aiodlock")
_connection_ids = itertools.count(1)  # Of connections; none is used twice.

# What the server says when it forbids a script, or something inside one (6.2 has other words).
_DENIED_PATTERN: Final = re.compile(
    r"NOPERM|ACL failure|user executing the script can't|unknown command|no permissions"
)


# Parts of a login that redis-py does not take for it: the number of a database in the URL, and the
# version of the protocol.
_LOGIN_ERROR_PATTERN: Final = re.compile(
    r"DB index is out of range|SELECT is not allowed|\bHELLO\b"
)

AUTH_ERRORS: Final = (NoPermissionError, AuthenticationError, AuthorizationError)


class ConnectionSource(Protocol):
    """Where connections come from: a pool of redis-py, or a node of its cluster."""

    def get_available_connection(self) -> Connection:
        """One that nobody uses, connected or not; raises where there is no room for more."""

    async def ensure_connection(self, connection: Connection) -> None:
        """Make it ready for a command."""

    async def release(self, connection: Connection) -> None:
        """It is free again."""


class BorrowedConnection:
    """A connection that is ours until `release`.

    redis-py wraps each send and read in a timeout, and a first failure in retries with pauses,
    which costs more than a lease does. Our own timers bound requests, so both are put aside.
    (On 3.11 its timeout around a send may also swallow a cancel.)
    """

    def __init__(self, source: ConnectionSource) -> None:
        self._source = source
        self.connection_id = next(_connection_ids)
        self.connection = source.get_available_connection()
        self._saved_settings = self.connection.socket_timeout, self.connection.retry
        self.connection.socket_timeout = None
        self.connection.retry = Retry(NoBackoff(), 0)

    @classmethod
    async def borrow(cls, source: ConnectionSource) -> BorrowedConnection:
        """A connected one; the caller bounds the time.

        Raises:
            TransientError: For whatever a part of the user's raised: a provider of credentials, a pool.
            RedisError, OSError: What redis-py or the operating system said.
        """
        try:
            borrowed = cls(source)
            try:
                await (
                    borrowed.disconnect()
                )  # A new login: its last user may have left it in another database.
                await source.ensure_connection(borrowed.connection)
                await borrowed.switch_to_resp2()
            except BaseException:
                await borrowed.release()
                raise
            return borrowed
        except CLIENT_ERRORS:
            raise
        except Exception as error:
            raise TransientError(describe_error(error)) from error

    async def release(self) -> None:
        """Disconnected: nobody else can know which replies are still on their way.

        What a part of the user's raises then, or a pool that was reset, is logged: we go on.
        """
        if get_running_loop_or_none() is None:
            return  # Its task is destroyed, after its loop: nothing can be given back.
        self.connection.socket_timeout, self.connection.retry = self._saved_settings
        # redis-py would log it in anew, behind our back, if its credentials have changed.
        self.connection.set_re_auth_token(None)
        try:
            try:
                await self.disconnect()
            finally:
                await self._source.release(self.connection)
        except Exception as error:
            _log.warning("the pool did not take a connection back: %s", describe_error(error))

    async def disconnect(self) -> None:
        """Disconnect; whoever reads learns of it."""
        await self.connection.disconnect(nowait=True)

    def send(self, packed: bytes) -> Coroutine[Any, Any, None]:
        return self.connection.send_packed_command((packed,), check_health=False)

    async def switch_to_resp2(self) -> None:
        """In RESP3 other users can have something pushed here, by CLIENT TRACKING.

        It would come between our replies, and we might begin to read in the midst of it. (To log in
        by RESP2 is no way out: a password that the server does not ask for is refused there.)
        """
        if str(self.connection.protocol) != "2":
            await self.send(pack_command("HELLO", "2"))
            # Before 6.2, redis-py takes what is pushed for a reply, also while it logs in. So there
            # may be some before the right one. Bound: the time that the caller has.
            while not _is_resp2_hello_reply(reply := await self.read()):
                # An error may be one of those too: behind it we do not know where a reply begins.
                if isinstance(reply, Exception):
                    raise (
                        reply
                        if _LOGIN_ERROR_PATTERN.search(str(reply))
                        else TransientError(describe_error(reply))
                    )

    async def read(self) -> Any:
        """The next reply or message, an error reply as its exception."""
        try:
            return await self.connection.read_response(
                disable_decoding=True, disconnect_on_error=False
            )
        except RedisError as error:
            if not is_error_reply(error):
                raise
            return error


def _is_resp2_hello_reply(reply: Any) -> bool:
    """Whether it is the answer to `HELLO 2`."""
    return isinstance(reply, list) and (b"proto", 2) in itertools.pairwise(reply)


def is_error_reply(error: Exception) -> bool:
    """Whether *error* is a reply of the server's, and not the end of a connection."""
    # LOADING, NOAUTH and others are replies, although their classes say otherwise.
    is_connection_subclass = (
        isinstance(error, RedisConnectionError) and type(error) is not RedisConnectionError
    )
    return is_connection_subclass or isinstance(error, ResponseError)


@contextmanager
def wrap_as_redis_error() -> Iterator[None]:
    """Whatever is raised in this block, as by a provider of credentials, is redis-py's error."""
    try:
        yield
    except CLIENT_ERRORS:
        raise
    except Exception as error:
        raise RedisConnectionError(describe_error(error)) from error


_LUA_DIR: Final = resources.files("aiodlock._backends.redis") / "lua"
_INCLUDE_PATTERN: Final = re.compile(r"^-- include (\w+)\n", re.MULTILINE)


def expand_includes(source: str) -> str:
    """*source* of a script, with the file `NAME.lua` in place of each line `-- include NAME`."""
    return _INCLUDE_PATTERN.sub(
        lambda include: (_LUA_DIR / f"{include[1]}.lua").read_text("utf-8"), source
    )


class LuaScript:
    """A Lua script, packed.

    Args:
        min_reply_length: So many at least are in its reply, which is a list.
        use_eval: Never by its digest: to see whether the text may be sent.
    """

    def __init__(self, name: str, *, min_reply_length: int = 1, use_eval: bool = False) -> None:
        self.name = name
        self.min_reply_length = min_reply_length
        self.source = expand_includes((_LUA_DIR / f"{name}.lua").read_text("utf-8"))
        self.packed_eval = pack_args("EVAL", self.source)
        self.packed_evalsha = (
            self.packed_eval if use_eval else pack_args("EVALSHA", compute_sha1(self.source))
        )


def compute_sha1(source: str) -> str:
    """By which EVALSHA knows the script *source*."""
    return hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()


class ScriptCall:
    """One script call. Copies of it may go over several connections, each with its number."""

    script: LuaScript
    name: str
    """Whom it is about, for errors."""
    key: str
    """What it is routed by."""
    can_hedge = True
    """Whether a copy may go over another connection while the first is not answered."""
    acquires_lock = False
    """Whether it may get a lock, which somebody must then be allowed to release."""

    # What a link knows of the copy that it carries.
    future: asyncio.Future[Any] | None = None
    uses_eval = False  # Sent with the text of the script, for the server did not know it.
    fallback: object = None  # What to settle for, if no reply of its own comes.
    on_overdue: Callable[[Any], None] | None = None
    started_at = 0.0
    overdue_at = 0.0
    deadline = 0.0

    def copy_for_retry(self) -> Self:
        """Another copy: the one that was sent before may still be out there."""
        copied = copy.copy(self)
        copied.uses_eval, copied.fallback, copied.on_overdue = False, None, None
        return copied

    @property
    def is_awaited(self) -> bool:
        """Whether its caller is there, and has no answer."""
        return self.future is not None and not self.future.done()

    def resolve(self, reply: object) -> None:
        """Answer, unless the caller has left."""
        if self.future is not None and not self.future.done():
            self.future.set_result(reply)

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        """How many bulk strings stand behind the script, and they, for connection *connection_id*.

        The number of keys, the keys, the arguments.
        """
        raise NotImplementedError

    def encode_request(self, connection_id: int, *, use_eval: bool = False) -> bytes:
        """The whole of it, packed for connection *connection_id*."""
        count, args = self.encode_args(connection_id)
        script = self.script.packed_eval if use_eval else self.script.packed_evalsha
        return b"*%d\r\n%b%b" % (2 + count, script, args)

    def is_valid_reply(self, reply: list[Any]) -> bool:
        """Whether the script gives such a reply."""
        return len(reply) >= self.script.min_reply_length

    def make_invalid_reply_error(self, reply: Any) -> TransientError:
        """What to say of one that does not: something on the way may have lost the thread."""
        return TransientError(
            f"a reply that is none of the script {self.script.name}: {reply!r:.60}"
        )

    def to_single_key_call(self) -> ScriptCall | None:
        """What to ask instead while a cluster moves the slot, and takes scripts with one key only.

        None: to wait is better.
        """
        return None

    def is_conclusive(self, reply: Any) -> bool:
        """Whether a copy's reply is the answer, while the first copy has none."""
        return True

    def on_sent(self, connection_id: int) -> None:
        """A copy goes out."""

    def on_reply(self, connection_id: int, reply: Any) -> None:
        """A copy was answered, although the caller may have left."""


class SimpleScriptCall(ScriptCall):
    """One that is made too seldom for its packing to matter."""

    def __init__(self, script: LuaScript, name: str, keys: Sequence[str], *args: str) -> None:
        self.script, self.name, self.key = script, name, keys[0]
        self._args = (str(len(keys)), *keys, *args)

    def encode_args(self, connection_id: int) -> tuple[int, bytes]:
        return len(self._args), pack_args(*self._args)


def pack_args(*args: str) -> bytes:
    """*args* as RESP bulk strings, without the count before them."""
    return b"".join([pack_bulk(arg) for arg in args])


def pack_bulk(arg: str) -> bytes:
    """*arg* as a RESP bulk string."""
    data = arg.encode(errors="surrogateescape")
    return b"$%d\r\n%b\r\n" % (len(data), data)


def pack_command(*args: str) -> bytes:
    """*args* as one RESP command."""
    return b"*%d\r\n" % len(args) + pack_args(*args)


def decode_text(reply: bytes | str) -> str:
    """A reply as text that `pack_args` turns into the same bytes, UTF-8 or not."""
    return reply if isinstance(reply, str) else reply.decode(errors="surrogateescape")


def decode_optional_text(reply: bytes | str | None) -> str | None:
    """The same for a reply that may be nil."""
    return None if reply is None else decode_text(reply)


def parse_pttl(pttl_ms: int) -> float | None:
    """What the server says of a key, in seconds; None: it never expires, or is not there."""
    return None if pttl_ms < 0 else pttl_ms / 1000


def translate_error(error: BaseException, name: str) -> LockError | TransientError:
    """The exception that *error* (an error reply, or a failure to connect) is to us."""
    message = describe_error(error)
    if isinstance(error, AuthenticationError) or (
        isinstance(error, ResponseError) and _LOGIN_ERROR_PATTERN.search(message)
    ):
        return NotAllowedError(
            f"the server refuses this login: {_describe_login_error(message)}", name=name
        )
    if isinstance(error, AUTH_ERRORS) or (
        isinstance(error, ResponseError) and _DENIED_PATTERN.search(message)
    ):
        return NotAllowedError(f"the server forbids this user what is needed: {message}", name=name)
    if "WRONGTYPE" in message:
        return make_wrong_type_error(name)
    return TransientError(message)


def _describe_login_error(message: str) -> str:
    """What the server said of a login, or what the login needs."""
    if "HELLO must be called" in message or "Authentication required" in message:
        return "it wants a password; a URL has it as in redis://:PASSWORD@HOST"
    if "HELLO" in message:
        return f"{message}; behind a proxy the option protocol=2 helps"
    return message


def describe_error(error: BaseException) -> str:
    """What *error* says, to stand within a sentence."""
    message, type_name = str(error).rstrip("."), type(error).__name__
    if type(error) is TimeoutError and not message:
        return "no answer in time"  # A timer of ours that ended says nothing by itself.
    if isinstance(error, (TransientError, *CLIENT_ERRORS)):
        return message or type_name
    return (
        f"{type_name}: {message}" if message else type_name
    )  # As Python shows it: "'id'" alone says nothing.


def make_timeout_error(subject: str, previous_error: Exception | None) -> TransientError:
    """No *subject* in time; with what the try *previous_error* met, for the last has no time to meet it."""
    if previous_error is None:
        return TransientError(f"no {subject} in time")
    timeout_error = TransientError(
        f"no {subject} in time; before that: {describe_error(previous_error)}"
    )
    timeout_error.__cause__ = (
        previous_error.original_error
        if isinstance(previous_error, TransientError)
        else previous_error
    )
    return timeout_error


def copy_error(error: LockError | TransientError, name: str) -> LockError | TransientError:
    """*error*, for one of several who share it: with the name that this one asked for."""
    copied: LockError | TransientError
    if isinstance(error, LockError):
        copied = type(error)(str(error), name=name)
    else:
        copied = TransientError(str(error))
    copied.__cause__ = error.__cause__
    return copied


# Whatever redis-py or the operating system says when a connection fails. (TimeoutError, of our own
# timers, is an OSError.)
CLIENT_ERRORS: Final = (RedisError, RedisClusterException, OSError)
