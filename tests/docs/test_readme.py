"""Tests for the quickstart behavior that running the README's code blocks does not cover."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from aiodlock import LockClient
from aiodlock.testing import LockServer
from conftest import DOCS_REDIS_URL
from tests.support.processes.base import ROOT, check_output, extract_code_blocks

pytestmark = pytest.mark.realtime


def load_example(heading: str, server: LockServer) -> str:
    (source,) = extract_code_blocks("../README.md", heading)
    return source.replace(DOCS_REDIS_URL, server.url)


async def test_try_lock_example_gives_up_while_lock_is_held(server: LockServer) -> None:
    source = load_example("### Try a lock with a timeout", server)
    async with LockClient.from_url(server.url) as locks, locks.lock("report"):
        assert await check_output("-c", source) == ["The report is already being built"]


def test_fastapi_example_locks_and_releases(server: LockServer, tmp_path: Path) -> None:
    path = tmp_path / "app.py"
    path.write_text(load_example("### Lock a FastAPI route", server))
    with TestClient(runpy.run_path(str(path))["app"]) as client:
        first, second = (client.post("/invoices/42/charge").json() for _ in range(2))
    assert first["invoice_id"] == second["invoice_id"] == 42
    assert first["fencing_token"] < second["fencing_token"]


@pytest.mark.parametrize("name", ["README.md", "README.zh-CN.md"])
def test_readme_shows_demo_and_test_commands(name: str) -> None:
    commands = [
        line.partition("#")[0].strip() for line in (ROOT / name).read_text("utf-8").splitlines()
    ]
    assert "pip install uv && uv run aiodlock demo" in commands
    assert "pip install uv && uv run pytest" in commands
