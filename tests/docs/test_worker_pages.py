"""Run the task queue examples from the documentation in real Taskiq, arq and SAQ workers."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx2
import pytest

import conftest
from aiodlock.testing import LockServer
from tests.support.polling import HANG_TIMEOUT_S, wait_until
from tests.support.processes.base import PythonProcess, check_output, extract_code_blocks

pytestmark = pytest.mark.deep

PAGE = "integrations/task-queues.md"
WORK_SNIPPET = "asyncio.sleep(0.1)"
BUFFERED_ENV = {"PYTHONUNBUFFERED": ""}  # Without buffering, a log record can split a printed line.
WORKER_COMMANDS = {
    "Taskiq": ("-m", "taskiq", "worker", "tasks:broker", "--workers", "2"),
    "arq": ("-m", "arq", "tasks.WorkerSettings"),
    "SAQ": ("-m", "saq", "tasks.settings"),
}


def write_files(section: str, url: str, directory: Path, *changes: tuple[str, str]) -> None:
    """Write the section's tasks.py and enqueue.py, applying `changes` to tasks.py."""
    tasks, enqueue, *_ = extract_code_blocks(PAGE, f"## {section}")
    for old, new in ((conftest.DOCS_REDIS_URL, url), *changes):
        assert old in tasks
        tasks = tasks.replace(old, new)
    (directory / "tasks.py").write_text(tasks)
    (directory / "enqueue.py").write_text(enqueue)


@pytest.mark.parametrize("section", WORKER_COMMANDS)
async def test_tasks_for_one_invoice_run_sequentially_in_token_order(
    section: str, server: LockServer, tmp_path: Path
) -> None:
    write_files(section, server.url, tmp_path)
    async with PythonProcess(*WORKER_COMMANDS[section], cwd=tmp_path, env=BUFFERED_ENV) as worker:
        await check_output("enqueue.py", cwd=tmp_path)
        for _ in range(3):
            await worker.expect_line("end 42")
    events = [line.split() for line in worker.lines if line.startswith(("begin ", "end "))]
    assert [event for event, *_ in events] == ["begin", "end"] * 3
    tokens = [int(token) for event, _, token in events if event == "begin"]
    assert tokens == sorted(set(tokens))


async def test_second_taskiq_worker_takes_over_from_killed_worker(
    server: LockServer, tmp_path: Path
) -> None:
    """The lock expires, and the tasks are redelivered and run with larger fencing tokens."""
    changes = (("idle_timeout=60_000", "idle_timeout=1_000"), ("ttl=10", "ttl=3"))
    hangs = (WORK_SNIPPET, "asyncio.sleep(60)")
    write_files("Taskiq", server.url, tmp_path, *changes, hangs)
    async with PythonProcess(*WORKER_COMMANDS["Taskiq"], cwd=tmp_path, env=BUFFERED_ENV) as killed:
        await check_output("enqueue.py", cwd=tmp_path)
        *_, before = (await killed.expect_line("begin 42")).split()
    write_files("Taskiq", server.url, tmp_path, *changes)
    async with PythonProcess(*WORKER_COMMANDS["Taskiq"], cwd=tmp_path, env=BUFFERED_ENV) as other:
        await asyncio.sleep(1.0)  # Wait for idle_timeout to pass on the server's clock.
        await check_output("enqueue.py", cwd=tmp_path)
        for _ in range(6):
            *_, after = (await other.expect_line("end 42")).split()
            assert int(after) > int(before)


async def test_worker_adopts_lease_handed_over_by_request(
    server: LockServer, tmp_path: Path
) -> None:
    """In the hand-over example, a second request is rejected until the worker has finished."""
    tasks, app, *_ = extract_code_blocks("primitives/hand-over.md", "## Example")
    (tmp_path / "tasks.py").write_text(tasks.replace(conftest.DOCS_REDIS_URL, server.url))
    (tmp_path / "app.py").write_text(app)
    async with (
        PythonProcess("-m", "uvicorn", "app:app", "--port", "0", cwd=tmp_path) as web,
        httpx2.AsyncClient(timeout=HANG_TIMEOUT_S) as client,
    ):
        *_, address = (await web.expect_line("running on")).partition("running on ")
        export = f"{address.split()[0]}/accounts/7/export"
        assert [(await client.post(export)).status_code for _ in range(2)] == [202, 423]
        async with PythonProcess("-m", "saq", "tasks.settings", cwd=tmp_path) as worker:
            await worker.expect_line("exported 7")

            async def is_free() -> bool:
                return (await client.post(export)).status_code == 202

            await wait_until(is_free)
