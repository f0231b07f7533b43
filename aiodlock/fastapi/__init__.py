"""FastAPI integration: a dependency that holds a lock, and HTTP responses for lock errors."""

# Do not add `from __future__ import annotations` to this module. The dependency is a nested
# function whose annotations refer to local variables of the enclosing function. That import would
# turn the annotations into strings, and FastAPI could not resolve the variables in them.

import asyncio
import contextlib
import inspect
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache, partial, wraps
from typing import Annotated, Any, Final, Literal, TypedDict, Unpack, cast

import anyio

try:
    import fastapi
except ModuleNotFoundError:
    raise ImportError(
        'aiodlock.fastapi requires FastAPI: pip install "aiodlock[fastapi]"'
    ) from None
from fastapi import Depends, FastAPI, WebSocket
from fastapi.middleware import Middleware
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from fastapi.websockets import WebSocketState
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from .._client import LockClient, validate_lock_options
from .._core.clock import MIN_TTL_S
from .._core.errors import (
    LeaseLostError,
    LockError,
    LockTimeoutError,
    LostReason,
    PermissionDeniedError,
    ServerUnreachableError,
)
from .._core.lease import InnerBlock, Lease, get_controller
from .._core.lock import Lock
from .._core.options import Backoff
from .._core.policy import request_leases
from .._core.validation import LiteralName, describe_value, to_seconds
from .._recipes.signatures import get_signature
from ..fencing import StaleFenceError
from ._name_template import PathNameTemplate, make_validation_error

__all__ = ["Locked", "get_lock_client", "install", "lock_responses"]

_log = logging.getLogger("aiodlock")

_STATE_KEY: Final = "aiodlock.request"  # Where the ASGI scope stores the `_RequestState`.
_NOT_INSTALLED_MESSAGE: Final = "Call aiodlock.fastapi.install(app, locks) for this app first"
_STALL_REASON: Final = "its client has gone or stopped reading, and a send blocked for a whole TTL"

if "scope" not in inspect.signature(Depends).parameters:
    raise ImportError(
        "aiodlock.fastapi requires FastAPI 0.121.1 or newer, "
        f"but version {fastapi.__version__} is installed. Upgrade FastAPI."
    )


def install(
    app: FastAPI, locks: LockClient, *, timeout_status: int = 423, retry_after: int | timedelta = 1
) -> None:
    """Set up `app` for `Locked` dependencies, and add exception handlers for lock errors.

    Does not contact the lock server. `locks` is stored as `app.state.aiodlock`. You are responsible
    for closing this client, usually with `async with locks` in the app's lifespan. Call `install`
    separately for each mounted app. To use another client in a test, override `get_lock_client`.

    A request's locks are released after every middleware of the outermost installed app has
    finished, including middleware that is added after this call.

    The handlers also apply to locks that an endpoint acquires directly. If you register your own
    handler for one of the errors below, your handler takes precedence.

    | Error | Status |
    |---|---|
    | `LockTimeoutError` | `timeout_status`, with `Retry-After` |
    | `LockTimeoutError` for a lock that was never requested | 503, with `Retry-After` |
    | `ServerUnreachableError` | 503, with `Retry-After` |
    | `LeaseLostError`, `StaleFenceError` | 409 |
    | Any other `LockError` | 500 |

    Args:
        app: The application. It must not have started yet.
        locks: The client to use. It does not have to be connected yet.
        timeout_status: The HTTP status for `LockTimeoutError`, from 400 to 599.
        retry_after: The value of the `Retry-After` header in whole seconds, at least 0. A
            `timedelta` is rounded up to whole seconds.

    Raises:
        TypeError, ValueError: An argument is invalid.
        RuntimeError: The app has already started, so it would ignore new handlers.
    """
    if not isinstance(locks, LockClient):
        raise TypeError(f"'locks' must be a LockClient; got {describe_value(locks)}")
    _validate_timeout_status(timeout_status)
    if isinstance(retry_after, timedelta) and retry_after >= timedelta(0):
        retry_after = math.ceil(retry_after.total_seconds())
    if type(retry_after) is not int or retry_after < 0:
        raise ValueError(
            "retry_after must be an int (seconds) or a timedelta, and must not be negative; "
            f"got {describe_value(retry_after)}"
        )
    if app.middleware_stack is not None:
        raise RuntimeError(
            "The app has already started. Call install(app, locks) before the app starts. To use "
            "a different client in a test, override aiodlock.fastapi.get_lock_client in "
            "app.dependency_overrides."
        )
    app.state.aiodlock = locks
    # Do not look up the class's method yet, because ddtrace may patch it after this call.
    build_stack = vars(app).get("build_middleware_stack")

    # Wrap the list of middleware and not the finished stack, because OpenTelemetry does not
    # instrument an app whose stack starts with an unknown class.
    def build_stack_with_release() -> ASGIApp:
        release = Middleware(_ReleaseMiddleware)
        others = [x for x in app.user_middleware if x.cls is not release.cls]
        app.user_middleware = [release, *others, release]
        return build_stack() if build_stack else type(app).build_middleware_stack(app)

    app.build_middleware_stack = build_stack_with_release  # type: ignore[method-assign]
    for error_class, handler in _make_error_handlers(timeout_status, retry_after).items():
        if isinstance(app.exception_handlers.get(error_class, handler), _LockErrorHandler):
            app.add_exception_handler(error_class, cast(Any, handler))  # Handles WebSockets too.


async def get_lock_client(_connection: HTTPConnection) -> LockClient:
    """A dependency that provides the client that was passed to `install`.

    `Locked` uses this dependency, so a test can replace the client with `app.dependency_overrides`.

    Raises:
        RuntimeError: `install` was not called for this app.
    """
    # `_connection` starts with an underscore so that it cannot clash with a route's path parameter.
    client: LockClient | None = getattr(_connection.app.state, "aiodlock", None)
    if client is None:
        raise RuntimeError(_NOT_INSTALLED_MESSAGE)
    return client


def lock_responses(*, timeout_status: int = 423) -> dict[int | str, dict[str, Any]]:
    """Return OpenAPI descriptions of the 423, 409 and 503 responses of a locked route.

    Pass the result as the `responses` argument of a route or an `APIRouter`.

    Args:
        timeout_status: The value that you passed to `install`.

    Raises:
        ValueError: `timeout_status` is not an int from 400 to 599.
    """
    _validate_timeout_status(timeout_status)
    responses: dict[int | str, dict[str, Any]] = {}
    for error_class, handler in _make_error_handlers(timeout_status, retry_after=0).items():
        if error_class is LockError:
            # A generic `LockError` produces status 500. Any route can fail with that status, so
            # there is no need to list it in the OpenAPI schema.
            continue
        schema = {"type": "object", "properties": {"detail": {"type": "string"}}}
        response = responses.setdefault(
            handler.status, {"description": "", "content": {"application/json": {"schema": schema}}}
        )
        response["description"] = f"{response['description']} {handler.detail}".lstrip()
        if handler.headers:
            header = {"description": "Seconds to wait.", "schema": {"type": "integer"}}
            response["headers"] = {"Retry-After": header}
    return responses


class _LockedOptions(TypedDict, total=False):
    """`LockOptions` without `wait_timeout`, which `Locked` declares with a narrower type."""

    ttl: float | timedelta | None
    auto_extend: bool
    retry: Backoff | None
    on_lost: Literal["cancel", "raise"]
    max_hold: float | timedelta | None
    reentrant: bool
    min_hold: float | timedelta | None


def Locked(  # noqa: N802 - capitalized like FastAPI's Depends
    name: str | Callable[..., Any],
    *,
    wait_timeout: float | timedelta = 5.0,
    scope: Literal["function", "request"] = "request",
    locks: LockClient | None = None,
    **options: Unpack[_LockedOptions],
) -> Any:
    """Return a dependency that holds a lock during the request and provides its `Lease`.

    Use it as `dependencies=[Locked("item:{item_id}")]` on a route or router, or as the parameter
    `lease: Annotated[Lease, Locked("item:{item_id}")]`. It sends the same commands to the lock
    server as `LockClient.lock`. With the default scope, it also makes one round trip when the
    handler returns, to confirm the lease. If one HTTP request uses several `Locked` dependencies
    with equal arguments, they share one lease.

    During a request, the dependency can raise `LockTimeoutError`, `ServerUnreachableError`,
    `LeaseLostError`, `PermissionDeniedError` or `WrongLockTypeError`. The handlers that `install`
    adds turn these errors into HTTP responses. The dependency raises `RuntimeError` if `install`
    was not called or the `LockClient` is closed.

    If the request is cancelled, the dependency immediately releases the lock or stops waiting for
    it. Some servers cancel a request when its HTTP client disconnects. While the lock is held,
    sending one part of the response or one WebSocket message may block for at most the lock's TTL.
    After that, a warning is logged and the send raises `TimeoutError`, which Starlette turns into
    `WebSocketDisconnect` for a message. If the request is still running one TTL later, because the
    error was caught or was raised in another task, the request is cancelled. However, if the
    blocked part could complete an HTTP response, the send returns without an error, and the request
    runs its background tasks and commits. Its client may or may not receive the whole response.

    Args:
        name: A template for the lock name, or a dependency that returns the lock name. A template
            is filled in with the path parameters, after they are converted to their declared types.
            For example, if the parameter is an `int`, `042` and `42` refer to the same lock.
        wait_timeout: The maximum time to wait for the lock in seconds. It must be finite and at
            least 0.
        scope: When to release the lock. With `"request"`, the lock is held until the response, its
            background tasks and every dependency with `yield` have finished, so it covers a commit
            in such a dependency. If the lease is lost during streaming, the response is aborted.
            With `"function"`, the lock is released when the handler returns, before any of these.
            In both cases, a lease that was lost in the handler produces an error response.
        locks: The client to use instead of the one passed to `install`.
        options: Keyword arguments for `LockClient.lock`. For a synchronous (`def`) endpoint,
            `on_lost` defaults to `"raise"` until the endpoint returns, because it runs in a thread
            that cannot be cancelled.

    Raises:
        TypeError, ValueError: An argument is invalid, or a parameter of the `name` dependency has
            neither an annotation nor a default. If a template field is not a path parameter,
            `ValueError` is not raised until the first request, when the route becomes known.
    """
    if wait_timeout in (None, math.inf):
        raise ValueError(
            "wait_timeout must be finite, because an HTTP request must not wait for a lock "
            f"forever. Pass a number of seconds instead of {wait_timeout!r}."
        )
    if scope not in ("function", "request"):
        raise ValueError(f"'scope' must be 'function' or 'request'; got {describe_value(scope)}")
    if locks is not None and not isinstance(locks, LockClient):
        raise TypeError(f"'locks' must be a LockClient; got {describe_value(locks)}")
    # Convert timedeltas to seconds. `Locked` dependencies share a lease only if their options are
    # equal, and `ttl=60` should count as equal to `ttl=timedelta(minutes=1)`.
    given = {**options, "wait_timeout": wait_timeout}
    values = {option: to_seconds(value) for option, value in given.items()}
    # Validate the options now rather than during a request, on a client that never connects.
    validate_lock_options(LockClient.from_url("redis://"), values)
    return _make_lease_dependency(name, scope, locks, tuple(sorted(values.items())))


@dataclass
class _RequestState:
    """The locks of one request, shared by every `_ReleaseMiddleware` that it passes through."""

    tasks: dict[Lease, asyncio.Task[Any] | None] = field(default_factory=dict)  # Their holders.
    releases: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)
    open_middlewares: int = 0
    stall_message: str | None = None
    # The client may have a complete response once `sent_bytes` reaches `body_bytes`.
    body_bytes: float = math.inf  # The length that the response has announced, if any.
    sent_bytes: float = 0  # Includes a send in progress. Infinite from the last part of the body.

    async def send_within_ttl(self, scope: Scope, send: Send, message: Message) -> None:
        """Send a message, but do not let a client that has stopped reading keep a lock."""
        if self.stall_message:
            if self.sent_bytes >= self.body_bytes:
                return None
            raise TimeoutError(self.stall_message)
        lease = min((x for x in self.tasks if x.is_held), key=lambda x: x.ttl, default=None)
        if lease is None:
            return await send(message)
        if message["type"] == "http.response.start":
            headers = message["headers"] = list(message.get("headers", ()))  # May be an iterator.
            has_body = scope["method"] != "HEAD" and message["status"] not in (204, 304)
            self.body_bytes = float(dict(headers).get(b"content-length", "inf")) if has_body else 0
        elif message["type"] in ("http.response.body", "http.response.pathsend"):
            size = len(message.get("body", b"")) if message.get("more_body") else math.inf
            if 0 < self.sent_bytes < self.body_bytes <= self.sent_bytes + size:
                # Uvicorn waits for the client to read a part only in the next send. Wait with an
                # empty part, while the stream is certainly incomplete and can still roll back.
                await self.send_within_ttl(scope, send, {**message, "body": b"", "more_body": True})
            self.sent_bytes += size
        try:
            async with asyncio.timeout(lease.ttl) as timeout:
                await send(message)
        except TimeoutError:
            if not timeout.expired():  # type: ignore[possibly-undefined]
                raise
            self.stall_message = f"Aborted a response that holds {lease.name!r}: {_STALL_REASON}"
            _log.warning("%s", self.stall_message, extra={"lock_name": lease.name})
            # The server may still deliver the message. If that would complete the response, the
            # request must go on to commit, however long that takes.
            if self.sent_bytes < self.body_bytes:
                # The error does not end the request if it is caught, or if the sender is another
                # task, as in a WebSocket broadcast. Leave time for a rollback, and then cancel it.
                asyncio.get_running_loop().call_later(lease.ttl, self._cancel_holders)
                raise TimeoutError(self.stall_message) from None

    def _cancel_holders(self) -> None:
        for task in {task for lease, task in self.tasks.items() if task and lease.is_held}:
            task.cancel()


@dataclass(frozen=True)
class _ReleaseMiddleware:
    """Releases the locks of a request after everything else has finished.

    FastAPI closes dependencies in reverse order, so no dependency can be sure to finish last. Each
    installed app has one instance outside its other middleware and one inside, and the last one to
    finish releases. That is the outermost, unless a middleware leaves the route running in a task.
    """

    app: ASGIApp

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # A server may copy the context variables of the connection's previous request.
        request_leases.set(())
        state = scope.get(_STATE_KEY)
        if state is None or not state.open_middlewares:
            state = scope[_STATE_KEY] = _RequestState()
            # Sentry names a span after this function, or after its repr if it has no name.
            send = wraps(state.send_within_ttl)(partial(state.send_within_ttl, scope, send))
        state.open_middlewares += 1
        try:
            await self.app(scope, receive, send)
        finally:
            state.open_middlewares -= 1
            if not state.open_middlewares:
                await state.releases.aclose()


@contextlib.contextmanager
def _track_handler(connection: HTTPConnection, lease: Lease) -> Iterator[None]:
    """Add the lease to the request's state, and warn if a handler's thread may outlive it."""
    connection.scope[_STATE_KEY].tasks[lease] = asyncio.current_task()
    try:
        yield
    except asyncio.CancelledError:
        # Unlike `Task.cancel`, a cancelled AnyIO scope waits for the thread.
        has_waited = anyio.current_effective_deadline() == -math.inf
        if lease.is_held and not has_waited and not _is_async(connection.scope["endpoint"]):
            message = "Request cancelled: if its `def` handler is running, it no longer has lock %r"
            _log.warning(message, lease.name, extra={"lock_name": lease.name})
        raise


async def _release_after_response(lease: Lease) -> None:
    """Release the lease. The response has been sent, so a failure or a loss can only be logged."""
    try:
        if lease.is_held:
            async with lease:  # Unlike `release`, this reports a loss that the server discovers.
                pass
        else:
            await lease.release()
    except LockError as error:
        _log.warning("After the response was sent: %s", error, extra={"lock_name": lease.name})


@dataclass(frozen=True)
class _LockErrorHandler:
    """Logs a lock error, and sends a generic response that does not reveal the lock name."""

    status: int
    detail: str
    headers: dict[str, str] = field(default_factory=dict)

    async def __call__(self, connection: HTTPConnection, error: Exception) -> JSONResponse | None:
        level = logging.ERROR if self.status >= 500 else logging.INFO
        _log.log(
            level,
            "Request to %r failed with status %d: %s",
            connection.url.path,
            self.status,
            error,
            extra={"lock_name": getattr(error, "name", None)},
        )
        response = JSONResponse({"detail": self.detail}, self.status, self.headers)
        if not isinstance(connection, WebSocket):
            return response
        state, extensions = connection.application_state, connection.scope.get("extensions") or {}
        if state is WebSocketState.CONNECTING and "websocket.http.response" in extensions:
            await connection.send_denial_response(response)
        elif state in (WebSocketState.CONNECTING, WebSocketState.CONNECTED):
            await connection.close(1013 if self.headers else 1011, self.detail)
        return None


class _TimeoutHandler(_LockErrorHandler):
    """Reports a resource as locked only if the server has said so."""

    async def __call__(self, connection: HTTPConnection, error: Exception) -> JSONResponse | None:
        # An error that the application created from a message alone has no name.
        if isinstance(error, LockTimeoutError) and error.name and error.holder is None:
            detail = "The lock could not be requested in time. Try again later."
            return await _LockErrorHandler(503, detail, self.headers)(connection, error)
        return await super().__call__(connection, error)


def _validate_timeout_status(timeout_status: object) -> None:
    if type(timeout_status) is not int or not 400 <= timeout_status <= 599:
        raise ValueError(
            f"'timeout_status' must be an int from 400 to 599; got {describe_value(timeout_status)}"
        )


def _make_error_handlers(
    timeout_status: int, retry_after: int
) -> dict[type[LockError], _LockErrorHandler]:
    retry_headers = {"Retry-After": str(retry_after)}
    return {
        LockTimeoutError: _TimeoutHandler(
            timeout_status, "The resource is locked. Try again later.", retry_headers
        ),
        ServerUnreachableError: _LockErrorHandler(
            503, "The lock server is unavailable. Try again later.", retry_headers
        ),
        LeaseLostError: _LockErrorHandler(409, "The lock was lost while processing the request."),
        StaleFenceError: _LockErrorHandler(409, "A newer request has taken over the lock."),
        LockError: _LockErrorHandler(500, "The request failed because of an internal lock error."),
    }


@lru_cache(maxsize=1024)
def _make_lease_dependency(
    name: str | Callable[..., Any],
    scope: Literal["function", "request"],
    locks: LockClient | None,
    options: tuple[tuple[str, Any], ...],
) -> Any:
    """Build the dependency that provides the lease.

    The result is cached, so `Locked` calls with equal arguments get the same function. FastAPI then
    runs that function only once per request.
    """
    name_dependency = _make_name_dependency(name)

    async def get_explicit_client() -> LockClient | None:
        return locks

    client_dependency = get_lock_client if locks is None else get_explicit_client

    async def get_lock(
        _connection: HTTPConnection,
        _name: Annotated[str, Depends(name_dependency)],
        _client: Annotated[LockClient, Depends(client_dependency)],
    ) -> Lock:
        if _STATE_KEY not in _connection.scope:
            raise RuntimeError(_NOT_INSTALLED_MESSAGE)
        try:
            _client._validate_name(_name)  # noqa: SLF001
        except ValueError as error:
            problem = {"type": "value_error", "loc": ("lock",), "msg": str(error), "input": _name}
            raise make_validation_error(_connection, [problem]) from error
        lock_options = dict(options)
        if not _is_async(_connection.scope["endpoint"]):
            # A synchronous endpoint runs in a thread, which cannot be cancelled. Cancelling the
            # request would close dependencies that the thread is still using. By default, let the
            # endpoint finish even if the lease is lost.
            lock_options.setdefault("on_lost", "raise")
        return _client.lock(LiteralName(_name), **lock_options)

    async def hold_for_handler(
        _connection: HTTPConnection, _lock: Annotated[Lock, Depends(get_lock)]
    ) -> AsyncIterator[Lease]:
        async with _lock as lease:
            with _track_handler(_connection, lease):
                yield lease

    if scope == "function":
        return Depends(hold_for_handler, scope="function")
    return _hold_for_request(get_lock, cancel_on_loss=dict(options).get("on_lost") != "raise")


def _hold_for_request(get_lock: Callable[..., Any], *, cancel_on_loss: bool) -> Any:
    """Build the dependency for `scope="request"`. `cancel_on_loss` applies after the handler."""

    async def hold_lock(
        _connection: HTTPConnection, _lock: Annotated[Lock, Depends(get_lock)]
    ) -> AsyncIterator[Lease]:
        """Acquire the lock, and stop the response and its background tasks if it is lost."""
        lease = await _lock.acquire()
        _connection.scope[_STATE_KEY].releases.push_async_callback(_release_after_response, lease)
        # The body of an `async def` handler may start a task that waits for the request to end. For
        # such a handler, waiting for this lock counts as a deadlock only after it has returned.
        if not inspect.iscoroutinefunction(_connection.scope["endpoint"]):
            request_leases.set((*request_leases.get(), get_controller(lease)))
        async with InnerBlock(lease):
            try:
                yield lease
            finally:
                # A closing client waits for this block, but not for the middleware.
                if get_controller(lease).lost_reason is LostReason.CLOSED:
                    await get_controller(lease).release_on_exit()

    async def confirm_lease(
        _connection: HTTPConnection, _lease: Annotated[Lease, Depends(hold_lock, scope="request")]
    ) -> AsyncIterator[Lease]:
        """Report a lost lease when the handler returns, before the response and the commit."""
        try:
            async with InnerBlock(_lease):
                with _track_handler(_connection, _lease):
                    yield _lease
                # The shortest extension finds a loss that the watchdog has not seen yet. If the
                # server does not answer, the lease is still valid until its deadline.
                if _lease.is_held:
                    with contextlib.suppress(ServerUnreachableError, PermissionDeniedError):
                        await _lease.extend(MIN_TTL_S)
        finally:
            request_leases.set((*request_leases.get(), get_controller(_lease)))
        # A synchronous handler has now left its thread, so a later loss can prevent the commit.
        get_controller(_lease).cancel_on_loss = cancel_on_loss

    # FastAPI does not let a dependency with `yield`, such as a session, depend directly on one with
    # function scope. This function has no scope, so it can be used anywhere.
    async def get_lease(_lease: Annotated[Lease, Depends(confirm_lease, scope="function")]) -> Any:
        return _lease

    return Depends(get_lease)


def _make_name_dependency(name: str | Callable[..., Any]) -> Callable[..., Any]:
    if isinstance(name, str):
        return PathNameTemplate(name)
    if not callable(name):
        raise TypeError(
            "'name' must be a template such as 'invoice:{invoice_id}', or a FastAPI dependency "
            f"that returns the lock name; got {describe_value(name)}"
        )
    for parameter in get_signature(name).parameters.values():
        if parameter.annotation is parameter.empty and parameter.default is parameter.empty:
            raise TypeError(
                f"The parameter {parameter.name!r} of the name function has no annotation, so "
                "FastAPI would pass it unparsed text, and '042' and '42' would use different "
                "locks. Use a template such as 'invoice:{invoice_id}', or an annotated function."
            )
    return name


def _is_async(function: Callable[..., Any]) -> bool:
    candidates = (function, inspect.unwrap(function), getattr(function, "__call__", None))  # noqa: B004
    return any(
        inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
        for candidate in candidates
    )
