"""Asks a cluster in JSON: which member, with which login, and what its errors mean.

How to think about it: any member can answer anything, so we stay with one until it fails, is
silent or has no leader. Then all requests go to the next. A request that may have been done is
never repeated here: only its caller knows what a second copy means.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, TypeAlias

from ..._core.errors import NotAllowedError
from ..._core.store import NoAnswer
from ..resolver import Address, AddressRotation, FixedAddress
from ..urls import Url
from .http import BROKEN, Connection
from .versions import FIXED_VERSIONS, has_known_bugs, parse_version

_log = logging.getLogger("aiodlock")

Json: TypeAlias = Mapping[str, Any]
"""etcd writes large numbers as text, and leaves out what is 0, false or empty."""

# The codes of gRPC.
_INVALID, NOT_FOUND, _DENIED, _NOT_SET_UP, OUT_OF_RANGE, _NO_LOGIN = 3, 5, 7, 9, 11, 16
_OLD_LOGIN: Final = ("revision of auth store is old", "user name is empty")
# With the second one a member without a leader refuses at once, and ends its watches.
_HEADERS: Final = "Content-Type: application/json\r\nGrpc-Metadata-hasleader: true\r\n"


class Unreached(NoAnswer):
    """No member took a connection: nothing was sent."""


class Gateway:
    """Bound: a connection for each request under way; it is kept for the next one."""

    def __init__(self, url: Url, tls: ssl.SSLContext | None, request_timeout: float) -> None:
        self.url = url
        self.epoch = 0
        """Increases whenever a response shows a different Raft term. 0 before the first one."""
        self._raft_term: str | None = None
        self._tls = tls
        self._members = AddressRotation(url.endpoints)
        self._request_timeout = request_timeout
        self._should_check_version = True
        self._checked_member: Address | None = None
        self._idle: list[Connection] = []
        self._busy: set[Connection] = set()
        self._stream: Connection | None = None
        self._login: str | None = None if url.user else ""  # A header; None: we must ask for it.
        self._logging_in = asyncio.Lock()

    async def ask(self, call: str, body: Json, *, bearing: int | None = None) -> Json:
        """The answer; an empty one in place of the error whose code it is *bearing*.

        Raises:
            NoAnswer: It may have been done, or be done later.
            NotAllowedError: It was not done. The error has no name yet.
        """
        await self._check_version()
        login = await self._log_in()
        member, said = await self._post(call, login, body)
        if self.url.user and _rejects_token(said):
            member, said = await self._post(call, await self._log_in(old=login), body)
            if _rejects_token(said):  # The password was accepted, so this member is at fault.
                self._leave(member)
                raise NoAnswer(f"{member}: {said['message']}")
        return self._checked(member, said, bearing)

    async def page(self, path: str) -> str:
        """What the member tells beside its gateway."""
        async with self._exchange(path, "", "") as connection:
            return (await connection.read()).decode(errors="replace")

    @contextlib.asynccontextmanager
    async def stream(self, call: str, body: Json) -> AsyncIterator[Connection]:
        """A connection of its own, with an answer in each line. The caller limits the time."""
        login = await self._log_in()
        connection = self._stream = await self._connect()
        try:
            await connection.request(f"/v3/{call}", _HEADERS + login, json.dumps(body))
            yield connection
        finally:
            self._busy.discard(connection)
            connection.close()

    def only(self, member: Address, request_timeout: float) -> Gateway:
        """Return a gateway to one member for `doctor`, which reports versions itself."""
        gateway = Gateway(self.url, self._tls, request_timeout)
        gateway._members, gateway._should_check_version = FixedAddress(member), False
        return gateway

    def close(self) -> None:
        """The connections that nobody uses."""
        while self._idle:
            self._idle.pop().close()

    @property
    def _patience_s(self) -> float:
        """The timeout for one member, which leaves time to try the next."""
        return self._request_timeout / min(2, len(self._members))

    async def _check_version(self) -> None:
        """Warn once about an old etcd. Costs one request each time the member changes."""
        is_due = self._should_check_version and self._checked_member != self._members.current
        if not is_due:
            return
        async with self._exchange("/version", "", "") as connection:
            version = parse_version((await connection.read()).decode(errors="replace"))
        self._checked_member = connection.member
        # A concurrent request may have warned in the meantime.
        if self._should_check_version and version and has_known_bugs(version):
            self._should_check_version = False
            _log.warning(
                "etcd %s at %s has known bugs that can give a lock several holders; "
                "upgrade every member to a fixed version (%s)",
                version,
                connection.member,
                FIXED_VERSIONS,
            )

    async def _log_in(self, old: str | None = None) -> str:
        """One asks for all: to check a password costs etcd about 0.1 s."""
        async with self._logging_in:
            if self._login is None or self._login == old:
                user = {"name": self.url.user, "password": self.url.password}
                member, said = await self._post("auth/authenticate", "", user)
                token = self._checked(member, said, _NOT_SET_UP).get("token")
                self._login = f"Authorization: {token}\r\n" if token else ""
            return self._login

    async def _post(self, call: str, login: str, body: Json) -> tuple[Address, Json]:
        async with self._exchange(f"/v3/{call}", _HEADERS + login, json.dumps(body)) as connection:
            return connection.member, read_answer(await connection.read())

    def _checked(self, member: Address, said: Json, bearing: int | None) -> Json:
        if "code" not in said:
            # Not "greater": terms start again when a cluster is restored from a backup.
            if (term := said["header"].get("raft_term", self._raft_term)) != self._raft_term:
                self._raft_term = term
                self.epoch += 1
            return said
        code, words = said["code"], said["message"]
        if code == NOT_FOUND and "lease" not in words:
            code = None  # This address does not serve the path. Another member may.
        elif code == bearing:
            return {}
        if code in (_INVALID, _DENIED, OUT_OF_RANGE, _NO_LOGIN):
            if code != OUT_OF_RANGE:
                words += "; the URL needs user and password of one who may write under the prefix"
            raise NotAllowedError(f"etcd refuses: {words}", name="")
        if words.endswith("space exceeded"):
            words += "; its quota is full: compact, defragment, then disarm the alarm"
        elif code != NOT_FOUND:
            self._leave(member)
        raise NoAnswer(f"{member}: {words}")

    @contextlib.asynccontextmanager
    async def _exchange(self, path: str, headers: str, body: str) -> AsyncIterator[Connection]:
        connection = await self._connect()
        try:
            async with asyncio.timeout(self._patience_s):
                await connection.request(path, headers, body)
                yield connection
        except BaseException as error:  # A cancel too: it says that the time is over.
            connection.close()
            self._leave(connection.member)
            if isinstance(error, BROKEN):
                raise NoAnswer(self._words(connection.member, error)) from error
            raise
        else:
            self._idle.append(connection)
        finally:
            self._busy.discard(connection)

    async def _connect(self) -> Connection:
        idle = self._idle
        while idle and not (idle[-1].is_usable and idle[-1].member == self._members.current):
            idle.pop().close()
        connection = idle.pop() if idle else await self._dial()
        self._busy.add(connection)
        return connection

    async def _dial(self) -> Connection:
        seen: list[str] = []
        cause = None
        while len(seen) < len(self._members):
            member = self._members.current
            try:
                # Stay with a member that is in use, even if DNS gives a different answer each time.
                if not any(other.member == member and other.is_usable for other in self._busy):
                    async with asyncio.timeout(self._patience_s):
                        member = await self._members.refresh()
                host, port = member.endpoint
                async with asyncio.timeout(self._patience_s):
                    streams = await asyncio.open_connection(
                        member.ip, port, ssl=self._tls, server_hostname=host if self._tls else None
                    )
                return Connection(member, *streams)
            except asyncio.CancelledError:
                self._leave(member)
                raise
            except OSError as error:
                self._leave(member)
                seen.append(self._words(member, error))
                cause = error
        if self.url.user:
            self._login = None  # A cluster that is made anew hangs on a token of the old one.
        raise Unreached("; ".join(seen)) from cause

    def _leave(self, member: Address) -> None:
        """Go on with the next, unless another request has seen to that."""
        if member != self._members.current:
            return
        self.close()
        self._members.skip(member)
        for connection in self._busy:
            # Where there is no other member, requests may still be answered.
            if connection.member != self._members.current or connection is self._stream:
                connection.close()

    def _words(self, member: Address, error: BaseException) -> str:
        if isinstance(error, TimeoutError):
            return f"{member}: no answer within {self._patience_s:.2g} s"
        if isinstance(error, EOFError | ConnectionResetError):
            return f"{member}: the connection was closed (if always: is TLS set up on both ends?)"
        return f"{member}: {error}"


def _rejects_token(response: Json) -> bool:
    return bool(
        response.get("code") == _NO_LOGIN or response.get("message", "").endswith(_OLD_LOGIN)
    )


def read_answer(text: bytearray) -> Json:
    """An answer, or an error with `code` and `message`, in whichever form a version writes them.

    Raises:
        ValueError: It is neither.
    """
    with contextlib.suppress(ValueError):
        match json.loads(text):
            case {"result": {"header": _} as said} | ({"header": _} as said):
                return dict(said)
            case (
                {"code": int(code), "message": str(words)}
                | {"error": {"code": int(code), "message": str(words)}}
                | {"error": {"grpc_code": int(code), "message": str(words)}}
            ):
                return {"code": code, "message": words}
    raise ValueError(f"not an answer of etcd's JSON gateway: {bytes(text[:120])!r}")


def revision_of(said: Json) -> int:
    """How far etcd's history had come when it *said* that."""
    return int(said["header"].get("revision", 0))
