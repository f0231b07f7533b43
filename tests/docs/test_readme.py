"""Tests for the quickstart behavior that running the README's code blocks does not cover."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from redis import Redis
from sqlalchemy import event

from aiodlock import LockClient
from aiodlock.testing import LockServer
from conftest import DOCS_REDIS_URL, QUICKSTART_REDIS_URL
from tests.support.processes.base import ROOT, check_output, extract_code_blocks

pytestmark = pytest.mark.realtime

BUY_PATH = "/items/1/buy"


def load_example(heading: str, server: LockServer) -> str:
    (source,) = extract_code_blocks("../README.md", heading)
    return source.replace(QUICKSTART_REDIS_URL, server.url)


async def test_try_lock_example_gives_up_while_lock_is_held(server: LockServer) -> None:
    source = load_example("### Try a lock with a timeout", server)
    async with LockClient.from_url(server.url) as locks, locks.lock("report"):
        assert await check_output("-c", source) == ["The report is already being built"]


@pytest.fixture(
    params=[
        ("README.md", "### Lock a FastAPI route"),
        ("README.zh-CN.md", "### 给 FastAPI 接口加锁"),
        ("docs/integrations/fastapi.md", "# FastAPI"),
    ],
    ids=["English", "Chinese", "guide"],
)
def shop(request: pytest.FixtureRequest, server: LockServer, tmp_path: Path) -> dict[str, Any]:
    """Run the FastAPI example, and return its variables."""
    page, heading = request.param
    text = (ROOT / page).read_text("utf-8").partition(f"{heading}\n")[2]
    source = text.partition("```python\n")[2].partition("```")[0]
    source = source.replace(QUICKSTART_REDIS_URL, server.url).replace(DOCS_REDIS_URL, server.url)
    source = source.replace("shop.db", (tmp_path / "shop.db").as_posix())
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(source, page, "exec", dont_inherit=True), namespace)
    return namespace


def test_fastapi_example_sells_exactly_its_stock(shop: dict[str, Any]) -> None:
    with TestClient(shop["app"]) as client, ThreadPoolExecutor(5) as pool:
        statuses = [response.status_code for response in pool.map(client.post, [BUY_PATH] * 5)]
    assert sorted(statuses) == [200, 200, 200, 410, 410]


@pytest.mark.parametrize(("fault", "status"), [("lock deleted", 409), ("commit fails", 500)])
def test_fastapi_example_sells_nothing_after_a_fault(
    shop: dict[str, Any], server: LockServer, fault: str, status: int
) -> None:
    def inject(statement: str, **_: object) -> None:
        if fault == "lock deleted" and statement.startswith("SELECT"):
            with Redis.from_url(server.url) as admin:
                admin.delete("aiodlock:{item:1}")
        elif fault == "commit fails" and statement.startswith("UPDATE"):  # The commit flushes it.
            raise OSError("disk full")

    listener = shop["engine"].sync_engine, "before_cursor_execute", inject
    with TestClient(shop["app"], raise_server_exceptions=False) as client:
        event.listen(*listener, named=True)
        assert client.post(BUY_PATH).status_code == status
        event.remove(*listener)
        assert client.post(BUY_PATH).json() == {"stock": 2}


@pytest.mark.parametrize("name", ["README.md", "README.zh-CN.md"])
def test_readme_shows_demo_and_test_commands(name: str) -> None:
    commands = [
        line.partition("#")[0].strip() for line in (ROOT / name).read_text("utf-8").splitlines()
    ]
    assert "pip install uv && uv run aiodlock demo" in commands
    assert "pip install uv && uv run pytest" in commands
