"""Run redis-py's own asyncio lock tests against aiodlock's drop-in replacement.

`nox -s redispy` downloads the source distribution. Its test file runs unmodified, first against
redis-py's class and then against the drop-in. This module provides the fixtures.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import redis.asyncio.lock
from redis.asyncio import Redis

from aiodlock.redispy import Lock
from aiodlock.testing import LockServer, lock_server

UPSTREAM_TEST_FILE = "tests/test_asyncio/test_lock.py"
# Name prefixes of tests that patch the clock in redis-py's module and count its sleeps.
# tests/integrations/test_redispy.py covers the same waiting behavior for both classes.
EXCLUDED_TESTS = ("test_blocking_timeout", "test_acquire_sleep_overrides")
DROP_IN_ENV_VAR = "AIODLOCK_DROP_IN"

MakeRedis = Callable[..., Awaitable[Redis]]


def pytest_configure(config: pytest.Config) -> None:
    """Substitute the drop-in class before the test file imports `Lock`."""
    config.addinivalue_line("markers", "onlynoncluster: needs no cluster")
    if os.environ.get(DROP_IN_ENV_VAR):
        redis.asyncio.lock.Lock = Lock  # type: ignore[misc]


@pytest.fixture(scope="session")
def standalone_server() -> Iterator[LockServer]:
    with lock_server() as server:
        yield server


@pytest_asyncio.fixture
async def create_redis(standalone_server: LockServer) -> AsyncIterator[MakeRedis]:
    clients: list[Redis] = []

    async def create_client(**options: Any) -> Redis:
        clients.append(Redis.from_url(standalone_server.url, **options))
        return clients[-1]

    yield create_client
    for client in clients:
        await client.flushall()
        await client.aclose()


@pytest_asyncio.fixture
async def r(create_redis: MakeRedis) -> Redis:
    return await create_redis()


def main(distribution: str) -> int:
    """Run the distribution's lock tests against both classes. Return 0 if all of them pass."""
    with tempfile.TemporaryDirectory() as directory, tarfile.open(distribution) as archive:
        member = next(name for name in archive.getnames() if name.endswith(UPSTREAM_TEST_FILE))
        content = archive.extractfile(member)
        assert content is not None
        file = Path(directory, "test_lock.py")
        file.write_bytes(content.read())
        return max(_run(file, use_drop_in=use_drop_in) for use_drop_in in (False, True))


def _run(file: Path, *, use_drop_in: bool) -> int:
    print(f"Running redis-py's tests on {'the drop-in' if use_drop_in else 'its Lock'}", flush=True)
    options = ("-c", os.devnull, "-o", "asyncio_mode=auto", "--rootdir", file.parent)
    plugins = ("-p", "tests.tools.upstream_redispy", "-p", "no:valkey", "-p", "no:cacheprovider")
    deselected = [
        f"--deselect={file.name}::TestLock::{name}" for name in EXCLUDED_TESTS if use_drop_in
    ]
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *options, *plugins, *deselected, file],
        env={
            **os.environ,
            "PYTHONPATH": str(Path.cwd()),
            DROP_IN_ENV_VAR: "1" if use_drop_in else "",
        },
        check=False,
    ).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
