"""The backend interface for a single Redis server, a Sentinel primary or a cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from ..._core import clock, tokens
from ..._core.backend import (
    NOT_A_LOCK,
    Acquisition,
    Diagnosis,
    Granted,
    LeaseRef,
    LockSnapshot,
    NameListing,
    NotOwned,
    OnceResult,
    Refused,
    Released,
    SupportsDowngrade,
    SupportsHandOver,
    SupportsQueue,
    SupportsResults,
    TransientError,
    Waiter,
)
from ..._core.errors import LockError, WrongLockTypeError
from ..._core.tasks import BackgroundTasks
from .batching import ExtendBatcher
from .commands import (
    ACQUIRE_CALLS,
    CLEANUP_INCOMPLETE,
    AcquireCall,
    AcquisitionState,
    ClientContext,
    DowngradeCall,
    build_hand_over_call,
    build_store_result_call,
    select_release_call,
)
from .connection.executor import ScriptExecutor
from .connection.protocol import ScriptCall, decode_optional_text, translate_error
from .connection.pubsub import Subscriber
from .connection.router import ConnectionRouter
from .inspection import InspectCall, RedisServer, scan_names
from .keys import build_channel, build_keys

_log = logging.getLogger("aiodlock")

# A script blocks the server for all other clients. This many leases take about 0.5 ms.
_MAX_EXTEND_BATCH: Final = 100
# The number of failed releases to remember, enough for an outage of about a minute. Their waiters
# may still be queued and receive a hand-off.
_MAX_UNCONFIRMED_RELEASES: Final = 1000


class RedisBackend(
    SupportsQueue[AcquisitionState],
    SupportsDowngrade[AcquisitionState],
    SupportsHandOver[AcquisitionState],
    SupportsResults[AcquisitionState],
):
    """Uses one connection to each primary for requests, and one for notifications.

    Args:
        router_factory: Creates the router from a callback for lost connections.
        server: The server to use for listing and diagnostics.
    """

    def __init__(
        self,
        router_factory: Callable[[Callable[[], None]], ConnectionRouter],
        *,
        server: RedisServer,
        prefix: str,
        client_id: str,
        request_timeout: float,
    ) -> None:
        self._context = ClientContext(
            prefix,
            client_id,
            on_holder_seen=self._on_holder_seen,
            on_release=self._on_release_reply,
        )
        self._servers = [server]
        self._prefix = prefix
        self._request_timeout = request_timeout
        self._waiters: dict[str, Waiter] = {}  # One entry per acquiring task.
        self._subscribed_tokens: set[str] = set()
        self._notified_tokens: set[str] = set()  # Woken waiters that have not been refused since.
        self._unconfirmed_releases: dict[str, Acquisition[AcquisitionState]] = {}
        self._background = BackgroundTasks()
        self._router = router_factory(self._on_connection_lost)
        channel = build_channel(prefix, client_id)
        self._has_warned = False
        self._executor = ScriptExecutor(
            self._router,
            self._background,
            channel=channel,
            request_timeout=request_timeout,
            on_publish_denied=self._warn_about_polling,
        )
        max_batch = _MAX_EXTEND_BATCH if self._router.has_one_primary else 1
        self._extend_batcher = ExtendBatcher(self._executor, max_batch=max_batch)
        self._subscriber = Subscriber(
            self._router.get_pubsub_source,
            channel,
            request_timeout=request_timeout,
            on_message=self._wake_waiter,
            on_subscribed=self._on_subscribed,
            on_failure=self._warn_about_polling,
            is_needed=self._needs_subscription,
        )

    @property
    def max_extend_batch(self) -> int:
        return self._extend_batcher.max_batch

    @property
    def is_subscribed(self) -> bool:
        return self._subscriber.is_subscribed

    async def acquire(
        self,
        acquisition: Acquisition[AcquisitionState],
        *,
        ttl_ms: int,
        waiter_ttl_ms: int,
        timeout: float,
    ) -> Granted | Refused:
        call = ACQUIRE_CALLS.get(type(acquisition), AcquireCall)(
            acquisition, self._context, ttl_ms, waiter_ttl_ms
        )
        token = acquisition.token
        was_notified = token in self._notified_tokens
        deadline = clock.now() + timeout
        reply = await self._executor.execute(call, timeout)
        # One call removes a limited number of expired waiters, so each repetition makes progress.
        while reply[0] == 0 and reply[2] == CLEANUP_INCOMPLETE and clock.now() < deadline:
            reply = await self._executor.execute(call, deadline - clock.now())
        result = call.parse_reply(reply)
        if reply[0] == 0:
            if was_notified:
                self._notified_tokens.discard(token)
            # A refused non-blocking attempt stores nothing, unless a copy of it is still in flight.
            if waiter_ttl_ms == 0:
                acquisition.needs_release = bool(acquisition.get_state().pending_connection_ids)
        elif reply[3] and token in self._waiters and token not in self._notified_tokens:
            # The lock had already been handed off to this waiter, but no notification arrived.
            self._subscriber.check_health()
        return result

    async def extend(
        self, leases: Sequence[LeaseRef[AcquisitionState]], *, ttl_ms: int, timeout: float
    ) -> list[float | NotOwned | LockError | TransientError]:
        deadline = clock.compute_deadline(clock.now(), ttl_ms)
        results = await self._extend_batcher.extend(leases, ttl_ms, timeout)
        return [
            self._convert_extend_result(lease, result, deadline)
            for lease, result in zip(leases, results, strict=True)
        ]

    def _convert_extend_result(
        self,
        lease: LeaseRef[AcquisitionState],
        result: tuple[int, Any] | LockError | TransientError,
        deadline: float,
    ) -> float | NotOwned | LockError | TransientError:
        if isinstance(result, tuple):
            is_owned, current_value = result
            if is_owned:
                return deadline
            if not isinstance(current_value, Exception):
                self._on_holder_seen(current_value := decode_optional_text(current_value))
                return NotOwned(current_value)
            result = translate_error(current_value, lease.acquisition.name)
            result.__cause__ = current_value
        return NotOwned(NOT_A_LOCK) if isinstance(result, WrongLockTypeError) else result

    async def release(
        self,
        acquisition: Acquisition[AcquisitionState],
        *,
        timeout: float,
        cooldown_until: float | None = None,
        retry: bool = True,
    ) -> Released:
        make_call = select_release_call(
            is_shared=acquisition.is_shared, cooldown_until=cooldown_until
        )
        call = make_call(acquisition, self._context)
        try:
            reply = await self._executor.execute(call, timeout, retry=retry)
        except WrongLockTypeError:
            return Released(
                False, NOT_A_LOCK, self._context.get_state(acquisition).release_count > 1
            )
        except TransientError:
            # Release again if a hand-off arrives later, except where that would cut a cooldown
            # short. An acquisition that was never sent cannot receive a hand-off.
            if cooldown_until is None and acquisition.was_sent:
                self._track_unconfirmed_release(acquisition)
            raise
        self._unconfirmed_releases.pop(acquisition.token, None)
        # Release the ticket second, when a delayed hand-over request can no longer create it.
        if acquisition.handed_over is not None:
            await self.release(
                acquisition.handed_over, timeout=timeout, cooldown_until=cooldown_until, retry=retry
            )
        return call.parse_reply(reply)

    async def force_release(
        self, name: str, token: str, *, is_shared: bool, timeout: float
    ) -> Released:
        target: Acquisition[AcquisitionState] = Acquisition(name, token, is_shared)
        call = select_release_call(is_shared=is_shared, cooldown_until=None)(target, self._context)
        try:
            return call.parse_reply(await self._executor.execute(call, timeout, retry=True))
        except WrongLockTypeError:
            return Released(False, NOT_A_LOCK, target.get_state().release_count > 1)

    async def downgrade(
        self, acquisition: Acquisition[AcquisitionState], *, timeout: float
    ) -> NotOwned | None:
        call = DowngradeCall(acquisition, self._context)
        try:
            reply = await self._executor.execute(call, timeout, retry=True)
        except WrongLockTypeError:
            return NotOwned(NOT_A_LOCK)
        return None if reply[0] else NotOwned(None)

    async def hand_over(
        self, lease: LeaseRef[AcquisitionState], ticket: str, *, ttl_ms: int, timeout: float
    ) -> NotOwned | None:
        return await self._end_lease(lease, build_hand_over_call(lease, ticket, ttl_ms), timeout)

    async def store_result(
        self, lease: LeaseRef[AcquisitionState], result: OnceResult, *, timeout: float
    ) -> NotOwned | None:
        return await self._end_lease(lease, build_store_result_call(lease, result), timeout)

    async def _end_lease(
        self, lease: LeaseRef[AcquisitionState], call: ScriptCall, timeout: float
    ) -> NotOwned | None:
        state = self._context.get_state(lease.acquisition)
        # Without a reply, a later release may find that this request already ended the lease.
        state.release_count += 1
        try:
            is_owned, current_value = await self._executor.execute(call, timeout, retry=True)
        except WrongLockTypeError:
            return NotOwned(NOT_A_LOCK)
        state.release_count -= 1
        lease.acquisition.handed_over = None
        # A delayed acquire request must find a tombstone.
        if is_owned and state.pending_connection_ids:
            with suppress(TransientError):
                await self.release(lease.acquisition, timeout=timeout)
        return None if is_owned else NotOwned(decode_optional_text(current_value))

    async def inspect(
        self, name: str, *, timeout: float, include_waiters: bool = False
    ) -> LockSnapshot:
        call = InspectCall(name, self._context.get_keys(name), include_waiters=include_waiters)
        return call.parse_reply(await self._executor.execute(call, timeout, retry=True))

    def add_waiter(self, token: str, waiter: Waiter) -> None:
        self._waiters[token] = waiter

    def subscribe(self, token: str) -> None:
        self._subscribed_tokens.add(token)
        self._subscriber.start()

    def remove_waiter(self, token: str) -> None:
        self._waiters.pop(token, None)
        self._subscribed_tokens.discard(token)
        self._notified_tokens.discard(token)

    def key_for(self, name: str) -> str:
        return build_keys(self._prefix, name).lock

    async def list_names(self, pattern: str, *, limit: int, timeout: float) -> NameListing:
        return await scan_names(self._servers, self._prefix, pattern, limit=limit, timeout=timeout)

    async def diagnose(self, *, ttl: float, timeout: float) -> Diagnosis:
        """Check the server, for at most 15 s plus one request timeout.

        Ignores `timeout`, so that a slow server yields partial results instead of an error.
        """
        from .diagnostics.runner import diagnose

        return await diagnose(
            self._servers, ttl=ttl, prefix=self._prefix, request_timeout=self._request_timeout
        )

    async def aclose(self) -> None:
        await self._subscriber.aclose()  # First, because a message can start a background task.
        await self._background.drain()
        await self._router.aclose()

    def _track_unconfirmed_release(self, acquisition: Acquisition[AcquisitionState]) -> None:
        """Remember a failed release, so that it can be repeated if a hand-off arrives later."""
        self._unconfirmed_releases[acquisition.token] = acquisition
        if len(self._unconfirmed_releases) > _MAX_UNCONFIRMED_RELEASES:
            del self._unconfirmed_releases[next(iter(self._unconfirmed_releases))]

    # These callbacks run when a reply or message is read, not in the calling task. Cancelling one
    # caller therefore cannot prevent another waiter from being woken.

    def _on_release_reply(self, status: int, current_value: str) -> None:
        if status == 0:
            self._on_holder_seen(current_value)
        else:
            self._wake_waiter(tokens.parse_owner_token(current_value))

    def _on_holder_seen(self, current_value: str | None) -> None:
        """Wake the holder that a reply names, if it is one of our waiters.

        This does not count as a notification, so a missing message is still detected.
        """
        if waiter := self._waiters.get(tokens.parse_owner_token(current_value or "")):
            waiter.wake()

    def _wake_waiter(self, token: str) -> None:
        """Make a waiter poll. Any client may publish `token`, so it never proves a grant."""
        if waiter := self._waiters.get(token):
            self._notified_tokens.add(token)
            waiter.wake()
        elif (abandoned := self._unconfirmed_releases.pop(token, None)) is not None:
            self._background.start(
                self.release(abandoned, timeout=self._request_timeout),
                "releasing a stray hand-off of",
                abandoned.name,
            )

    def _wake_all_waiters(self) -> None:
        for token in tuple(self._waiters):
            self._wake_waiter(token)

    def _on_connection_lost(self) -> None:
        """Resubscribe, because the next connection may reach a different server.

        A cluster does not need this, because its nodes forward messages to each other.
        """
        if self._subscriber.is_current and self._router.has_one_primary:
            self._background.start(self._subscriber.resubscribe(), "resubscribing")
        self._wake_all_waiters()

    def _on_subscribed(self) -> None:
        self._has_warned = False
        self._wake_all_waiters()  # Messages published before the subscription are lost.

    def _warn_about_polling(self, cause: str) -> None:
        """Log one warning per outage, whether subscribing or publishing failed."""
        if not self._has_warned:
            self._has_warned = True
            _log.warning("Notifications are unavailable, falling back to polling: %s", cause)

    def _needs_subscription(self) -> bool:
        return bool(self._subscribed_tokens)
