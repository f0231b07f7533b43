"""Trouble for the user's own tests: a lost lease, a paused process, a server that is away.

How to think about it: no time passes. Each function does at once what that time would have done to
the leases of one client: in the client, and on its store. So it takes milliseconds, whatever the
ttl, and the store may be `memory://`.
"""

# ruff: noqa: SLF001 - it reaches into a client, so that the client needs no hooks for tests

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NoReturn

from aiodlock import LockClient, LostReason
from aiodlock._core import clock
from aiodlock._core.acquire import AcquireLoop, QueuedAcquireLoop
from aiodlock._core.backend import Backend, BackendFactory, TransientError
from aiodlock._core.controller import LeaseController
from aiodlock._core.runtime import ClientRuntime
from aiodlock._core.tasks import wait_shielded
from aiodlock._core.validation import validate_name, validate_seconds

_POLL_INTERVAL_S: Final = 0.002


async def lose_lease(locks: LockClient, name: str, *, wait_timeout: float = 2.0) -> None:
    """The lease that *locks* has of *name* is lost now, and the name is free.

    Its holder is told at once: its block is cancelled, and `LeaseLostError` (DELETED) comes out.

    Args:
        locks: The client of the code under test.
        name: The lock's. Where the client has several leases of it, all are lost.
        wait_timeout: Seconds to wait for that lease, for the code may not have it yet.

    Raises:
        TimeoutError: The client had no such lease in that time.
        TypeError, ValueError: An argument is not what is allowed.
    """
    runtime, name = _get_runtime(locks), validate_name(name)
    deadline = clock.now() + validate_seconds("wait_timeout", wait_timeout, minimum=0)
    while not (
        controllers := [
            controller for controller in _list_held_controllers(runtime) if controller.name == name
        ]
    ):
        if clock.now() >= deadline:
            held_names = sorted(controller.name for controller in _list_held_controllers(runtime))
            raise TimeoutError(
                f"Timed out waiting for the client to acquire {name!r}; it holds {held_names[:10]}"
            )
        await asyncio.sleep(_POLL_INTERVAL_S)
    runtime.loop.call_soon(_cancel_scopes, controllers)
    await _revoke_leases(controllers, LostReason.DELETED, runtime.backend.force_release)


@contextlib.asynccontextmanager
async def paused(locks: LockClient, *, cancel_after: float = 0.5) -> AsyncIterator[LockClient]:
    """In this block the process of *locks* is paused, for longer than any ttl.

    All its leases are lost (LOOP_STALLED), and it reaches no server. The block gets a second client
    on the same store: do with it what another process does meanwhile.

    No task is stopped. So enter this where your code is to stand still: in a fake of something
    that it awaits.

    Args:
        locks: The client of the code under test.
        cancel_after: Seconds from the end of the pause until its blocks are cancelled. That stands
            for a write that is on its way already. `lease.check()` raises at once.

    Raises:
        RuntimeError: The client is paused already, or its server is away.
        TypeError, ValueError: An argument is not what is allowed.
    """
    runtime = _get_runtime(locks)
    cancel_after = validate_seconds("cancel_after", cancel_after, minimum=0)
    controllers, release = _list_held_controllers(runtime), runtime.backend.force_release
    other_client = LockClient(
        _BorrowedFactory(locks._factory),
        prefix=locks._prefix,
        ttl=locks._ttl,
        wait_timeout=locks._wait_timeout,
        request_timeout=locks._request_timeout,
        label="other",
    )
    with _simulate_outage(runtime, "this client is paused; use the client that paused() yields"):
        try:
            await _revoke_leases(
                controllers, LostReason.LOOP_STALLED, release, runtime._acquire_loops
            )
            async with other_client:
                yield other_client
        finally:
            runtime.loop.call_later(cancel_after, _cancel_scopes, controllers)


@contextlib.asynccontextmanager
async def server_unreachable(locks: LockClient, seconds: float = 0.0) -> AsyncIterator[None]:
    """In this block *locks* reaches no server, and has reached none for *seconds*.

    A lease with less time left is lost at once (UNREACHABLE). The others are at risk, and have so
    much less time; after the block they are extended. A `wait_timeout` runs in real time.

    Args:
        locks: The client of the code under test. Other clients still reach the server.
        seconds: At least 0. Nobody waits for them.

    Raises:
        RuntimeError: The client is paused, or its server is away already.
        TypeError, ValueError: An argument is not what is allowed.
    """
    runtime, seconds = _get_runtime(locks), validate_seconds("seconds", seconds, minimum=0)
    controllers, release = _list_held_controllers(runtime), runtime.backend.force_release
    with _simulate_outage(runtime, "outage simulated by server_unreachable()"):
        lost = [controller for controller in controllers if controller.remaining <= seconds]
        for controller in controllers:
            controller.simulate_outage(seconds)
            # The watchdog is still scheduled for the original deadline.
            runtime.loop.call_later(
                max(0, controller.remaining) + _POLL_INTERVAL_S,
                controller.expire_if_overdue,
            )
        runtime.loop.call_soon(_cancel_scopes, lost)
        try:
            await _revoke_leases(lost, LostReason.UNREACHABLE, release, runtime._acquire_loops)
            yield
        except BaseException:
            runtime.background.start(_extend_leases(controllers), "extending")
            raise
    await _extend_leases(controllers)


async def _extend_leases(controllers: Sequence[LeaseController]) -> None:
    for controller in controllers:
        if controller.options.auto_extend and controller.needs_extension():
            await controller.extend_once(
                controller.options.ttl, timeout=controller.options.request_timeout
            )


def _get_runtime(locks: object) -> ClientRuntime:
    if not isinstance(locks, LockClient):
        raise TypeError(f"locks must be a LockClient; got a {type(locks).__qualname__}")
    return locks._get_runtime()


def _list_held_controllers(runtime: ClientRuntime) -> list[LeaseController]:
    return [controller for controller in runtime._list_controllers() if controller.is_held]


async def _revoke_leases(
    controllers: Sequence[LeaseController],
    reason: LostReason,
    release: Callable[..., Awaitable[object]],
    acquire_loops: Iterable[AcquireLoop] = (),
) -> None:
    """They are lost, and gone from the store; their blocks are not told.

    Those of *acquire_loops* that stand behind them lose their place first, or they would get the name.
    """
    lock_names = {controller.name for controller in controllers}
    acquisitions = [
        acquire_loop.acquisition
        for acquire_loop in acquire_loops
        if acquire_loop.acquisition.name in lock_names
    ]
    acquisitions += [controller.acquisition for controller in controllers]

    async def release_all() -> None:
        for acquisition in acquisitions:
            await release(
                acquisition.name,
                acquisition.token,
                is_shared=acquisition.is_shared,
                timeout=controllers[0].options.request_timeout,
            )

    for controller in controllers:
        controller.mark_lost(reason, cancel_scopes=False)
    if controllers:
        release_task = controllers[0].background.start(release_all(), "releasing")
        # The caller may be in one of those blocks, and be cancelled. Bound: each request has one.
        if cancelled := await wait_shielded(release_task, timeout=math.inf):
            raise cancelled


def _cancel_scopes(controllers: Sequence[LeaseController]) -> None:
    for controller in controllers:
        controller.cancel_scopes()


@contextlib.contextmanager
def _simulate_outage(runtime: ClientRuntime, message: str) -> Iterator[None]:
    """No request of the client is answered, and none of its waiters hears of a hand-off."""

    async def fail(*_: object, **__: object) -> NoReturn:
        await asyncio.sleep(0)
        raise TransientError(message)

    async def extend(leases: Sequence[object], **_: object) -> list[TransientError]:
        return [TransientError(message) for _ in leases]

    backend = runtime.backend
    if "acquire" in vars(backend):
        raise RuntimeError("This client is already inside paused() or server_unreachable()")
    acquire_loops = [
        acquire_loop
        for acquire_loop in runtime._acquire_loops
        if isinstance(acquire_loop, QueuedAcquireLoop)
    ]
    with contextlib.ExitStack() as stack:

        def patch(owner: object, method: str, replacement: object) -> None:
            setattr(owner, method, replacement)
            stack.callback(delattr, owner, method)

        for method in _list_request_methods(backend):
            patch(backend, method, extend if method == "extend" else fail)
        for acquire_loop in acquire_loops:
            stack.callback(acquire_loop.wake)
            patch(acquire_loop, "wake", lambda: None)
        yield


def _list_request_methods(backend: Backend) -> set[str]:
    """Return the names of the interface methods with which `backend` contacts its server."""
    return {
        name
        for base in type(backend).__mro__
        for name in getattr(base, "__abstractmethods__", ())
        if inspect.iscoroutinefunction(getattr(base, name)) and name != "aclose"
    }


class _BorrowedFactory(BackendFactory):
    """The store of another client, which stays that one's to close."""

    def __init__(self, factory: BackendFactory) -> None:
        self._factory = factory
        self.unsupported = factory.unsupported

    @property
    def address(self) -> str:
        return self._factory.address

    def create_backend(self, **options: Any) -> Backend:
        return self._factory.create_backend(**options)
