"""What tests of code that locks need: a real server, a client in memory, a fixture, trouble.

Importing this loads no Redis library until a client or a server is asked for.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

from ._faults import lose_lease, paused, server_unreachable
from ._postgres import postgres_server
from ._redis import LockServer, lock_server

try:
    import pytest
except ImportError:  # the demo imports this module where there is no pytest
    pytest = None  # type: ignore[assignment]

if TYPE_CHECKING:
    from aiodlock import LockClient

__all__ = [
    "LockServer",
    "lock_server",
    "lose_lease",
    "memory_client",
    "paused",
    "postgres_server",
    "server_unreachable",
]


@contextlib.asynccontextmanager
async def memory_client(**options: Any) -> AsyncIterator[LockClient]:
    """A client whose server lives in this process, empty, and only for this block.

    Needs `pip install 'aiodlock[testing]'`.

    Args:
        options: What `LockClient.from_url` takes besides the URL.
    """
    from aiodlock import LockClient

    async with LockClient.from_url("memory://", **options) as client:
        yield client


def _aiodlock_virtual_clock() -> Iterator[None]:
    """Run the test on a virtual clock that skips ahead whenever every task is waiting.

    Affects asyncio's timers, lease deadlines, key expiry on `memory://`, `time.time`,
    `time.monotonic` and `time.sleep`. Time passes at real speed while a worker thread of asyncio or
    AnyIO is awaited. Do not use it with real servers or subprocesses: timeouts would expire before
    they respond. Requires an `asyncio.SelectorEventLoop` that runs in the test's thread.
    """
    from ._virtual_clock import virtual_clock

    with virtual_clock():
        yield


def _aiodlock_client(request: pytest.FixtureRequest) -> Iterator[LockClient]:
    """A client on a server of its own in this process; it takes the loop of the test it is in."""
    from aiodlock import LockClient

    if "aiodlock_virtual_clock" in request.fixturenames:
        # Start the clock first, so that the client is closed before real time is restored.
        request.getfixturevalue("aiodlock_virtual_clock")
    client = LockClient.from_url("memory://")
    yield client
    # pytest-asyncio and anyio may have ended the test's loop, with every task of it, before this.
    loop = client._loop  # noqa: SLF001 - users need it nowhere
    if loop is not None and not loop.is_closed() and not loop.is_running():
        loop.run_until_complete(client.aclose())


# Not async: a plain fixture serves tests of pytest-asyncio and of anyio alike.
if pytest is not None:
    aiodlock_client = pytest.fixture(name="aiodlock_client")(_aiodlock_client)
    aiodlock_virtual_clock = pytest.fixture(name="aiodlock_virtual_clock")(_aiodlock_virtual_clock)
