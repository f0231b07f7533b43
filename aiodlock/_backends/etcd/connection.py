"""A client for etcd's JSON gateway: failover, authentication and error translation.

Any member can serve any request, so the client uses one member until it fails, stops responding or
loses its leader. All requests then go to the next member. A request that may have been applied is
never retried here, because only the caller knows whether a duplicate is safe.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, TypeAlias

from ..._core.backend import TransientError
from ..._core.errors import NotAllowedError
from ..resolver import AddressRotation, FixedAddress, ServerAddress
from ..urls import ParsedUrl
from .protocol import HTTP_ERRORS, Exchange, HttpClient, Response, describe_error
from .versions import FIXED_VERSIONS, has_known_bugs, parse_version

_log = logging.getLogger("aiodlock")

Json: TypeAlias = Mapping[str, Any]
"""A gateway message. etcd encodes 64-bit integers as strings and omits zero and empty values."""

# gRPC status codes.
(
    _INVALID_ARGUMENT,
    NOT_FOUND,
    _PERMISSION_DENIED,
    _FAILED_PRECONDITION,
    OUT_OF_RANGE,
    _UNAUTHENTICATED,
) = 3, 5, 7, 9, 11, 16
_STALE_TOKEN_MESSAGES: Final = ("revision of auth store is old", "user name is empty")
# Makes a member without a leader reject requests at once and end its watches.
_HEADERS: Final = {"Grpc-Metadata-hasleader": "true"}


class ConnectError(TransientError):
    """No member accepted a connection, so the request was not sent."""


class EtcdGateway:
    """A client for etcd's JSON gateway that logs in and fails over between members."""

    def __init__(self, url: ParsedUrl, tls: ssl.SSLContext | None, request_timeout: float) -> None:
        self.url = url
        self.epoch = 0
        """Increases whenever a response shows a different Raft term. 0 until the first response."""
        self._raft_term: str | None = None
        self._tls = tls
        self._members = AddressRotation(url.endpoints)
        self._request_timeout = request_timeout
        self._should_check_version = True
        self._checked_member: ServerAddress | None = None
        self._http: HttpClient | None = None  # Created on first use: aiohttp needs a running loop.
        # The auth token: None before logging in, and "" if no login is needed.
        self._auth_header: str | None = None if url.user else ""
        self._auth_mutex = asyncio.Lock()

    async def request(self, method: str, body: Json, *, ignore_code: int | None = None) -> Json:
        """Send a request and return its response, or `{}` if it fails with `ignore_code`.

        Raises:
            TransientError: The request may have been applied, or may still be applied later.
            NotAllowedError: The request was rejected. The caller must fill in the lock name.
        """
        await self._check_version()
        auth_header = await self._authenticate()
        member, response = await self._post(method, auth_header, body)
        if self.url.user and _rejects_token(response):
            member, response = await self._post(
                method, await self._authenticate(stale_header=auth_header), body
            )
            if _rejects_token(response):  # The password was accepted, so this member is at fault.
                self._fail_over(member)
                raise TransientError(f"{member}: {response['message']}")
        return self._check_response(member, response, ignore_code)

    async def fetch_page(self, path: str) -> str:
        """Return a page outside the JSON API, such as `/metrics`."""
        async with self._exchange(path) as response:
            return (await response.read()).decode(errors="replace")

    @contextlib.asynccontextmanager
    async def stream(self, method: str, body: Json) -> AsyncIterator[Response]:
        """Start a call that streams one message per line. The caller must apply a timeout."""
        auth_header = await self._authenticate()
        async with self._exchange(f"/v3/{method}", auth_header, body, is_stream=True) as response:
            yield response

    def for_member(self, member: ServerAddress, request_timeout: float) -> EtcdGateway:
        """Return a gateway to one member for `doctor`, which reports versions itself."""
        gateway = EtcdGateway(self.url, self._tls, request_timeout)
        gateway._members, gateway._should_check_version = FixedAddress(member), False
        return gateway

    async def aclose(self) -> None:
        """Close all connections."""
        http, self._http = self._http, None
        if http:
            await http.aclose()

    @property
    def _member_timeout_s(self) -> float:
        """The timeout for one member, which leaves time to try the next."""
        return self._request_timeout / min(2, len(self._members))

    async def _check_version(self) -> None:
        """Warn once about an old etcd. Costs one request each time the member changes."""
        is_due = self._should_check_version and self._checked_member != self._members.current
        if not is_due:
            return
        async with self._exchange("/version") as response:
            version = parse_version((await response.read()).decode(errors="replace"))
        self._checked_member = response.member
        # A concurrent request may have warned in the meantime.
        if self._should_check_version and version and has_known_bugs(version):
            self._should_check_version = False
            _log.warning(
                "etcd %s at %s has known bugs that can give a lock several holders; "
                "upgrade every member to a fixed version (%s)",
                version,
                response.member,
                FIXED_VERSIONS,
            )

    async def _authenticate(self, stale_header: str | None = None) -> str:
        """Return the auth token, logging in if it is missing or equals `stale_header`.

        Concurrent callers share one login, because checking a password takes etcd about 0.1 s.
        """
        async with self._auth_mutex:
            if self._auth_header is None or self._auth_header == stale_header:
                credentials = {"name": self.url.user, "password": self.url.password}
                member, response = await self._post("auth/authenticate", "", credentials)
                self._auth_header = str(
                    self._check_response(member, response, _FAILED_PRECONDITION).get("token", "")
                )
            return self._auth_header

    async def _post(self, method: str, auth_header: str, body: Json) -> tuple[ServerAddress, Json]:
        async with self._exchange(f"/v3/{method}", auth_header, body) as response:
            return response.member, parse_response(await response.read())

    def _check_response(
        self, member: ServerAddress, response: Json, ignore_code: int | None
    ) -> Json:
        if "code" not in response:
            # Compare with != because terms restart when a cluster is restored from a backup.
            if (term := response["header"].get("raft_term", self._raft_term)) != self._raft_term:
                self._raft_term = term
                self.epoch += 1
            return response
        code, message = response["code"], response["message"]
        if code == NOT_FOUND and "lease" not in message:
            code = None  # This address does not serve the path. Another member may.
        elif code == ignore_code:
            return {}
        if code in (_INVALID_ARGUMENT, _PERMISSION_DENIED, OUT_OF_RANGE, _UNAUTHENTICATED):
            if code != OUT_OF_RANGE:
                message += "; the URL must name a user with write permission on the key prefix"
            raise NotAllowedError(f"etcd rejected the request: {message}", name="")
        if message.endswith("space exceeded"):
            message += "; to free space, compact and defragment etcd, then disarm the alarm"
        elif code != NOT_FOUND:
            self._fail_over(member)
        raise TransientError(f"{member}: {message}")

    @contextlib.asynccontextmanager
    async def _exchange(
        self, path: str, auth_header: str = "", body: Json | None = None, *, is_stream: bool = False
    ) -> AsyncIterator[Response]:
        """Send a request to the first member that accepts a connection."""
        http = self._http = self._http or HttpClient(self._tls)
        headers = {**_HEADERS, "Authorization": auth_header} if auth_header else _HEADERS
        failures: list[str] = []
        cause = None
        while len(failures) < len(self._members):
            exchange = Exchange(self._members.current, is_stream=is_stream)
            try:
                # Stay with a member that is in use, even if DNS gives a different answer each time.
                if not http.is_connected(exchange.member):
                    async with asyncio.timeout(self._member_timeout_s):
                        exchange.member = await self._members.refresh()
                async with http.send(
                    exchange, path, headers, body, self._member_timeout_s
                ) as response:
                    yield response
                return
            except BaseException as error:  # Includes cancellation by the caller's timeout.
                # A watch also ends on a healthy member, so that is no reason to fail over.
                if not (is_stream and exchange.may_be_sent):
                    self._fail_over(exchange.member)
                if not isinstance(error, HTTP_ERRORS):
                    raise
                failures.append(f"{exchange.member}: {self._describe_failure(exchange, error)}")
                if exchange.may_be_sent:
                    raise TransientError(failures[-1]) from error
                cause = error
        if self.url.user:
            # Log in again. If the cluster is rebuilt, requests with the old token would hang.
            self._auth_header = None
        raise ConnectError(f"cannot connect to etcd at {'; '.join(failures)}") from cause

    def _fail_over(self, member: ServerAddress) -> None:
        """Fail over to the next member, unless another request already has."""
        if member != self._members.current:
            return
        self._members.skip(member)
        # Idle connections and the watch may be dead too. Requests in flight are kept only if
        # there is no other member, because they may still be answered.
        current = self._members.current
        if self._http:
            self._http.abort(lambda each: each.is_done or each.is_stream or each.member != current)

    def _describe_failure(self, exchange: Exchange, error: BaseException) -> str:
        if exchange.is_aborted:
            return "the request was aborted because the client disconnected from this member"
        if isinstance(error, TimeoutError):
            return f"no response within {self._member_timeout_s:.2g} s"
        return describe_error(error)


def _rejects_token(response: Json) -> bool:
    return bool(
        response.get("code") == _UNAUTHENTICATED
        or response.get("message", "").endswith(_STALE_TOKEN_MESSAGES)
    )


def parse_response(body: bytes | bytearray) -> Json:
    """Parse a response body. Errors from any etcd version become `code` and `message` keys.

    Raises:
        ValueError: The body is neither an etcd response nor an etcd error.
    """
    with contextlib.suppress(ValueError):
        match json.loads(body):
            case {"result": {"header": _} as response} | ({"header": _} as response):
                return dict(response)
            case (
                {"code": int(code), "message": str(message)}
                | {"error": {"code": int(code), "message": str(message)}}
                | {"error": {"grpc_code": int(code), "message": str(message)}}
            ):
                return {"code": code, "message": message}
    raise ValueError(f"invalid response from etcd's JSON gateway: {bytes(body[:120])!r}")


def get_revision(response: Json) -> int:
    """Return etcd's revision at the time of `response`."""
    return int(response["header"].get("revision", 0))
