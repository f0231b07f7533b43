"""A deployment replaces a process during a run of its job, under Uvicorn and in a worker."""

import signal

import pytest

from tests.support.processes.base import PythonProcess

pytestmark = pytest.mark.deep

SERVICE = """
import asyncio, contextlib, os, pathlib, signal, time

from fastapi import FastAPI

from aiodlock import LockClient, run_in_thread

locks = LockClient.from_url(os.environ["AIODLOCK_URL"], request_timeout=30)


def block():
    while not pathlib.Path("may-finish").exists():
        time.sleep(0.01)


async def work():
    print("run started")
    await run_in_thread(block)
    print("run finished")


async def follow_feed():
    print("feed started")
    try:
        await asyncio.Event().wait()
    finally:
        print("feed stopped")


@contextlib.asynccontextmanager
async def lifespan(app):
    async with locks, locks.job_group(shutdown_timeout=30) as jobs:
        await jobs.start("clean-up", work, every=600)
        await jobs.start("report", work, cron="0 0 1 1 *", misfire_grace=366 * 86400)
        await jobs.start("feed", follow_feed)
        print("jobs started")
        yield


app = FastAPI(lifespan=lifespan)


async def main():
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with lifespan(None):
        await stopping.wait()


if __name__ == "__main__":
    asyncio.run(main())
"""
COMMANDS = {
    "uvicorn": ("-m", "uvicorn", "service:app", "--port", "0"),
    "worker": ("service.py",),
}


@pytest.fixture(params=COMMANDS)
def make_instance(request, tmp_path):
    (tmp_path / "service.py").write_text(SERVICE)
    command = ("-X", "dev", *COMMANDS[request.param])
    return lambda url: PythonProcess(*command, cwd=tmp_path, env={"AIODLOCK_URL": url})


async def test_runs_finish_after_sigterm_and_the_next_process_does_not_repeat_them(
    make_instance, server, locks, tmp_path
):
    async with make_instance(server.url) as old:
        for _ in range(4):  # Two runs, the feed, and the group.
            await old.expect_line(" started")
        async with make_instance(server.url) as new:
            await new.expect_line("jobs started")
            old.process.terminate()
            await old.expect_line("feed stopped")
            await new.expect_line("feed started")
            (tmp_path / "may-finish").touch()
            # Uvicorn raises the signal again once it has shut down.
            assert await old.wait_for_exit() in (0, -signal.SIGTERM)
            # The new process is ahead in the queue, so it has had its turn when this is granted.
            async with locks.lock("report", wait_timeout=30):
                pass
            new.process.terminate()
            assert await new.wait_for_exit() in (0, -signal.SIGTERM)
    assert old.lines.count("run finished") == 2
    assert "run started" not in new.lines
    for problem in ("Traceback", "Warning", "Task was destroyed"):
        assert problem not in old.output + new.output
    assert (await locks.lock("clean-up").inspect()).holders  # The cooldown of the recorded run.
    assert not (await locks.lock("feed").inspect()).holders


async def test_wrong_password_keeps_the_process_from_starting(make_instance, server):
    async with make_instance(server.url.replace("//", "//nobody:wrong@")) as instance:
        assert await instance.wait_for_exit() != 0
    assert "PermissionDeniedError" in instance.output
    assert "jobs started" not in instance.lines
