"""Run the page about work that outlives a request, in two real processes."""

import asyncio
import signal
from contextlib import AsyncExitStack
from types import SimpleNamespace

import httpx2
import pytest

import conftest
from tests.support.polling import HANG_TIMEOUT_S
from tests.support.processes.base import PythonProcess, extract_code_blocks, read_port

(SOURCE,) = extract_code_blocks("integrations/background-work.md", "# Work that outlives a request")
CLEANUP = "await asyncio.sleep(0.5)"
# The cleanup lasts until the test creates a file.
WAITING_CLEANUP = """print("cleaning", flush=True)
            while not __import__("os").path.exists("finish"):
                await asyncio.sleep(0.01)"""


@pytest.fixture
async def instances(server, tmp_path):
    assert CLEANUP in SOURCE
    source = SOURCE.replace(CLEANUP, WAITING_CLEANUP).replace("range(10)", "range(600)")
    source = source.replace(f'"{conftest.DOCS_REDIS_URL}"', f"{server.url!r}, request_timeout=30")
    (tmp_path / "app.py").write_text(source)
    async with AsyncExitStack() as stack:
        started = []
        for _ in range(2):
            options = ("--port", "0", "--timeout-graceful-shutdown", "1")
            process = PythonProcess("-m", "uvicorn", "app:app", *options, cwd=tmp_path)
            await stack.enter_async_context(process)
            url = f"http://127.0.0.1:{await read_port(process)}"
            http = httpx2.AsyncClient(base_url=url, timeout=HANG_TIMEOUT_S)
            await stack.enter_async_context(http)
            started.append(SimpleNamespace(process=process, http=http))
        yield started


async def start(instance):
    return await instance.http.post("/envs/prod/deployments")


@pytest.mark.deep
@pytest.mark.parametrize("events", [["stop"], ["shutdown"], ["stop", "shutdown"]], ids=" ".join)
async def test_lock_is_held_until_the_cleanup_has_ended(instances, locks, tmp_path, events):
    first, second = instances
    accepted = await start(first)
    assert accepted.status_code == 202
    run_id = accepted.json()
    if "stop" in events:
        assert (await second.http.delete(f"/deployments/{run_id}")).json() is True
        await first.process.expect_line("cleaning")
    if "shutdown" in events:
        first.process.process.send_signal(signal.SIGTERM)
        await first.process.expect_line("Waiting for application shutdown")
    assert (await start(second)).status_code == 423
    assert (await locks.lock("env:prod").inspect()).holder.startswith(f"deploy-{run_id}:")

    (tmp_path / "finish").touch()
    await first.process.expect_line(f"cleaned up {run_id}")
    async with locks.lock("env:prod", wait_timeout=20):  # This is less than the TTL.
        assert not (await locks.lock(f"stop:{run_id}").inspect()).held
    assert (await start(second)).status_code == 202
    assert (await second.http.delete(f"/deployments/{run_id}")).json() is False
    assert (f"stopped {run_id}" in first.process.lines) == ("stop" in events)
    assert "Traceback" not in first.process.output


@pytest.mark.deep
async def test_open_stream_does_not_hold_up_the_cleanup_at_shutdown(instances, tmp_path):
    first, _ = instances
    (tmp_path / "finish").touch()
    run_id = (await start(first)).json()
    async with first.http.stream("GET", "/users/7/log"):
        first.process.process.send_signal(signal.SIGTERM)
        await first.process.expect_line(f"cleaned up {run_id}")


@pytest.mark.deep
async def test_one_of_many_requests_starts_a_deployment(instances):
    responses = await asyncio.gather(*(start(each) for each in instances * 5))
    assert sorted(response.status_code for response in responses) == [202] + [423] * 9


@pytest.mark.deep
async def test_user_has_three_streams_in_all_processes_together(instances):
    async with AsyncExitStack() as stack:
        statuses = []
        for instance, user in zip(instances * 3, [7, 7, 7, 7, 7, 8], strict=True):
            stream = instance.http.stream("GET", f"/users/{user}/log")
            statuses.append((await stack.enter_async_context(stream)).status_code)
    assert statuses == [200, 200, 200, 423, 423, 200]


@pytest.mark.parametrize("steps", range(6))
@pytest.mark.parametrize("cancelled", ["task", "scope"])
async def test_task_that_is_cancelled_early_leaves_no_lock(server, locks, steps, cancelled):
    app = {}
    exec(SOURCE.replace(conftest.DOCS_REDIS_URL, server.url), app)
    async with app["lifespan"](app["app"]):
        request = asyncio.ensure_future(app["start"]("prod"))
        for _ in range(1 + 3 * steps):
            await asyncio.sleep(0)
        ((task, scope),) = app["running"].items()
        (task if cancelled == "task" else scope).cancel()
        await asyncio.wait([request, task])
        await asyncio.sleep(1)
        assert not app["running"]
        assert not (await locks.list_locks()).locks
