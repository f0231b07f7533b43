"""Dependencies that most programs do not use are imported lazily."""

import sys
from pathlib import Path

import pytest

from aiodlock.testing import LockServer
from tests.support.processes.base import run_script


@pytest.mark.parametrize("module", ["aiodlock", "aiodlock._cli"])
def test_import_does_not_load_rarely_used_packages(module: str) -> None:
    packages = {"aiohttp", "cronsim", "rich", "shtab"}
    script = f"import sys, {module}; print(*{packages} & set(sys.modules))"
    assert run_script(script) == (0, "\n", "")


def test_plain_redis_lock_does_not_load_other_features(server: LockServer) -> None:
    modules = {
        "aiodlock._backends.diagnostics",
        "aiodlock._backends.redis.restart.failover_grace",
        "aiodlock._backends.redis.quorum",
    }
    script = f"""
import sys
from aiodlock.sync import LockClient
with LockClient.from_url({server.url!r}) as locks, locks.lock("a"):
    pass
print(*{modules} & set(sys.modules))
"""
    assert run_script(script) == (0, "\n", "")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no Unix sockets")
@pytest.mark.parametrize("create", ["from_url(urls[0], failover_grace=30)", "redlock(urls)"])
def test_backend_is_loaded_before_the_first_request(create: str, tmp_path: Path) -> None:
    """An import would block the event loop, which could make another lease expire."""
    urls = [f"unix://{tmp_path}/{number}.sock" for number in range(3)]
    script = f"""
import asyncio, sys, aiodlock
async def main():
    modules = set(sys.modules)
    async with client:
        client._get_or_create_runtime()
        print(*set(sys.modules) - modules)
urls = {urls}
client = aiodlock.LockClient.{create}
asyncio.run(main())
"""
    assert run_script(script) == (0, "\n", "")
