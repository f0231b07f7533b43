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

from ...._core.backend import NoAnswer, taken
from ...._core.errors import LockError, NotAllowedError
from ...._core.tasks import running_loop

_log = logging.getLogger("aiodlock")
_numbers = itertools.count(1)  # Of connections; none is used twice.

# What the server says when it forbids a script, or something inside one (6.2 has other words).
_FORBIDDEN: Final = re.compile(
    r"NOPERM|ACL failure|user executing the script can't|unknown command|no permissions"
)


# Parts of a login that redis-py does not take for it: the number of a database in the URL, and the
# version of the protocol.
_LOGIN: Final = re.compile(r"DB index is out of range|SELECT is not allowed|\bHELLO\b")

REFUSALS: Final = (NoPermissionError, AuthenticationError, AuthorizationError)


class Source(Protocol):
    """Where connections come from: a pool of redis-py, or a node of its cluster."""

    def get_available_connection(self) -> Connection:
        """One that nobody uses, connected or not; raises where there is no room for more."""

    async def ensure_connection(self, connection: Connection) -> None:
        """Make it ready for a command."""

    async def release(self, connection: Connection) -> None:
        """It is free again."""


class Held:
    """A connection that is ours until `give_back`.

    redis-py wraps each send and read in a timeout, and a first failure in retries with pauses,
    which costs more than a lease does. Our own timers bound requests, so both are put aside.
    (On 3.11 its timeout around a send may also swallow a cancel.)
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self.number = next(_numbers)
        self.connection = source.get_available_connection()
        self._settings = self.connection.socket_timeout, self.connection.retry
        self.connection.socket_timeout = None
        self.connection.retry = Retry(NoBackoff(), 0)

    @classmethod
    async def take(cls, source: Source) -> Held:
        """A connected one; the caller bounds the time.

        Raises:
            NoAnswer: For whatever a part of the user's raised: a provider of credentials, a pool.
            RedisError, OSError: What redis-py or the operating system said.
        """
        try:
            held = cls(source)
            try:
                await held.cut()  # A new login: its last user may have left it in another database.
                await source.ensure_connection(held.connection)
                await held.speak_resp2()
            except BaseException:
                await held.give_back()
                raise
            return held
        except FAILURES:
            raise
        except Exception as error:
            raise NoAnswer(words_of(error)) from error

    async def give_back(self) -> None:
        """Disconnected: nobody else can know which replies are still on their way.

        What a part of the user's raises then, or a pool that was reset, is logged: we go on.
        """
        if running_loop() is None:
            return  # Its task is destroyed, after its loop: nothing can be given back.
        self.connection.socket_timeout, self.connection.retry = self._settings
        # redis-py would log it in anew, behind our back, if its credentials have changed.
        self.connection.set_re_auth_token(None)
        try:
            try:
                await self.cut()
            finally:
                await self._source.release(self.connection)
        except Exception as error:
            _log.warning("the pool did not take a connection back: %s", words_of(error))

    async def cut(self) -> None:
        """Disconnect; whoever reads learns of it."""
        await self.connection.disconnect(nowait=True)

    def send(self, packed: bytes) -> Coroutine[Any, Any, None]:
        return self.connection.send_packed_command((packed,), check_health=False)

    async def speak_resp2(self) -> None:
        """In RESP3 other users can have something pushed here, by CLIENT TRACKING.

        It would come between our replies, and we might begin to read in the midst of it. (To log in
        by RESP2 is no way out: a password that the server does not ask for is refused there.)
        """
        if str(self.connection.protocol) != "2":
            await self.send(command("HELLO", "2"))
            # Before 6.2, redis-py takes what is pushed for a reply, also while it logs in. So there
            # may be some before the right one. Bound: the time that the caller has.
            while not _says_resp2(reply := await self.read()):
                # An error may be one of those too: behind it we do not know where a reply begins.
                if isinstance(reply, Exception):
                    raise reply if _LOGIN.search(str(reply)) else NoAnswer(words_of(reply))

    async def read(self) -> Any:
        """The next reply or message, an error reply as its exception."""
        try:
            return await self.connection.read_response(
                disable_decoding=True, disconnect_on_error=False
            )
        except RedisError as error:
            if not is_reply(error):
                raise
            return error


def _says_resp2(reply: Any) -> bool:
    """Whether it is the answer to `HELLO 2`."""
    return isinstance(reply, list) and (b"proto", 2) in itertools.pairwise(reply)


def is_reply(error: Exception) -> bool:
    """Whether *error* is a reply of the server's, and not the end of a connection."""
    # LOADING, NOAUTH and others are replies, although their classes say otherwise.
    is_special = isinstance(error, RedisConnectionError) and type(error) is not RedisConnectionError
    return is_special or isinstance(error, ResponseError)


@contextmanager
def in_words_of_redis_py() -> Iterator[None]:
    """Whatever is raised in this block, as by a provider of credentials, is redis-py's error."""
    try:
        yield
    except FAILURES:
        raise
    except Exception as error:
        raise RedisConnectionError(words_of(error)) from error


_LUA: Final = resources.files("aiodlock._backends.redis") / "lua"
_INCLUDE: Final = re.compile(r"^-- include (\w+)\n", re.MULTILINE)


def with_includes(text: str) -> str:
    """*text* of a script, with the file `NAME.lua` in place of each line `-- include NAME`."""
    return _INCLUDE.sub(lambda line: (_LUA / f"{line[1]}.lua").read_text("utf-8"), text)


class Script:
    """A Lua script, packed.

    Args:
        items: So many at least are in its reply, which is a list.
        by_text: Never by its digest: to see whether the text may be sent.
    """

    def __init__(self, name: str, *, items: int = 1, by_text: bool = False) -> None:
        self.name = name
        self.items = items
        self.text = with_includes((_LUA / f"{name}.lua").read_text("utf-8"))
        self.eval = pack("EVAL", self.text)
        self.evalsha = self.eval if by_text else pack("EVALSHA", digest(self.text))


def digest(text: str) -> str:
    """By which EVALSHA knows the script *text*."""
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


class Call:
    """One script call. Copies of it may go over several connections, each with its number."""

    script: Script
    name: str
    """Whom it is about, for errors."""
    key: str
    """What it is routed by."""
    may_repeat = True
    """Whether a copy may go over another connection while the first is not answered."""
    takes = False
    """Whether it may get a lock, which somebody must then be allowed to release."""

    # What a link knows of the copy that it carries.
    reply: asyncio.Future[Any] | None = None
    has_text = False  # Sent with the text of the script, for the server did not know it.
    fallback: object = None  # What to settle for, if no reply of its own comes.
    on_late: Callable[[Any], None] | None = None
    begun_at = 0.0
    late_at = 0.0
    ends_at = 0.0

    def again(self) -> Self:
        """Another copy: the one that was sent before may still be out there."""
        copied = copy.copy(self)
        copied.has_text, copied.fallback, copied.on_late = False, None, None
        return copied

    @property
    def is_waited_for(self) -> bool:
        """Whether its caller is there, and has no answer."""
        return self.reply is not None and not self.reply.done()

    def settle(self, reply: object) -> None:
        """Answer, unless the caller has left."""
        if self.reply is not None and not self.reply.done():
            self.reply.set_result(reply)

    def parts(self, number: int) -> tuple[int, bytes]:
        """How many bulk strings stand behind the script, and they, for connection *number*.

        The number of keys, the keys, the arguments.
        """
        raise NotImplementedError

    def request(self, number: int, *, by_text: bool = False) -> bytes:
        """The whole of it, packed for connection *number*."""
        count, parts = self.parts(number)
        script = self.script.eval if by_text else self.script.evalsha
        return b"*%d\r\n%b%b" % (2 + count, script, parts)

    def fits(self, reply: list[Any]) -> bool:
        """Whether the script gives such a reply."""
        return len(reply) >= self.script.items

    def misfit(self, reply: Any) -> NoAnswer:
        """What to say of one that does not: something on the way may have lost the thread."""
        return NoAnswer(f"a reply that is none of the script {self.script.name}: {reply!r:.60}")

    def with_one_key(self) -> Call | None:
        """What to ask instead while a cluster moves the slot, and takes scripts with one key only.

        None: to wait is better.
        """
        return None

    def is_certain(self, reply: Any) -> bool:
        """Whether a copy's reply is the answer, while the first copy has none."""
        return True

    def sent(self, number: int) -> None:
        """A copy goes out."""

    def heard(self, number: int, reply: Any) -> None:
        """A copy was answered, although the caller may have left."""


class SimpleCall(Call):
    """One that is made too seldom for its packing to matter."""

    def __init__(self, script: Script, name: str, keys: Sequence[str], *args: str) -> None:
        self.script, self.name, self.key = script, name, keys[0]
        self._parts = (str(len(keys)), *keys, *args)

    def parts(self, number: int) -> tuple[int, bytes]:
        return len(self._parts), pack(*self._parts)


def pack(*parts: str) -> bytes:
    """*parts* as RESP bulk strings, without the count before them."""
    return b"".join([bulk(part) for part in parts])


def bulk(part: str) -> bytes:
    """*part* as a RESP bulk string."""
    data = part.encode(errors="surrogateescape")
    return b"$%d\r\n%b\r\n" % (len(data), data)


def command(*parts: str) -> bytes:
    """*parts* as one RESP command."""
    return b"*%d\r\n" % len(parts) + pack(*parts)


def text(reply: bytes | str) -> str:
    """A reply as text that `pack` turns into the same bytes, UTF-8 or not."""
    return reply if isinstance(reply, str) else reply.decode(errors="surrogateescape")


def maybe_text(reply: bytes | str | None) -> str | None:
    """The same for a reply that may be nil."""
    return None if reply is None else text(reply)


def seconds_left(left_ms: int) -> float | None:
    """What the server says of a key, in seconds; None: it never expires, or is not there."""
    return None if left_ms < 0 else left_ms / 1000


def trouble(error: BaseException, name: str) -> LockError | NoAnswer:
    """The exception that *error* (an error reply, or a failure to connect) is to us."""
    words = words_of(error)
    if isinstance(error, AuthenticationError) or (
        isinstance(error, ResponseError) and _LOGIN.search(words)
    ):
        return NotAllowedError(f"the server refuses this login: {_refusal(words)}", name=name)
    if isinstance(error, REFUSALS) or (
        isinstance(error, ResponseError) and _FORBIDDEN.search(words)
    ):
        return NotAllowedError(f"the server forbids this user what is needed: {words}", name=name)
    if "WRONGTYPE" in words:
        return taken(name)
    return NoAnswer(words)


def _refusal(words: str) -> str:
    """What the server said of a login, or what the login needs."""
    if "HELLO must be called" in words or "Authentication required" in words:
        return "it wants a password; a URL has it as in redis://:PASSWORD@HOST"
    if "HELLO" in words:
        return f"{words}; behind a proxy the option protocol=2 helps"
    return words


def words_of(error: BaseException) -> str:
    """What *error* says, to stand within a sentence."""
    words, kind = str(error).rstrip("."), type(error).__name__
    if type(error) is TimeoutError and not words:
        return "no answer in time"  # A timer of ours that ended says nothing by itself.
    if isinstance(error, (NoAnswer, *FAILURES)):
        return words or kind
    return f"{kind}: {words}" if words else kind  # As Python shows it: "'id'" alone says nothing.


def too_slow(what: str, before: Exception | None) -> NoAnswer:
    """No *what* in time; with what the try *before* met, for the last has no time to meet it."""
    if before is None:
        return NoAnswer(f"no {what} in time")
    slow = NoAnswer(f"no {what} in time; before that: {words_of(before)}")
    slow.__cause__ = before.origin if isinstance(before, NoAnswer) else before
    return slow


def anew(error: LockError | NoAnswer, name: str) -> LockError | NoAnswer:
    """*error*, for one of several who share it: with the name that this one asked for."""
    again: LockError | NoAnswer
    if isinstance(error, LockError):
        again = type(error)(str(error), name=name)
    else:
        again = NoAnswer(str(error))
    again.__cause__ = error.__cause__
    return again


# Whatever redis-py or the operating system says when a connection fails. (TimeoutError, of our own
# timers, is an OSError.)
FAILURES: Final = (RedisError, RedisClusterException, OSError)
