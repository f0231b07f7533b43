"""The examples of the documentation, each run as a reader would, in processes of its own."""

from __future__ import annotations

import itertools
import re
import shlex
from collections.abc import Iterator

import pytest

from aiodlock.testing import LockServer, postgres_server
from tests.support.internals import _build_parser
from tests.support.processes.base import ROOT, check_output
from tests.support.servers.sql import PostgresDatabase

pytestmark = pytest.mark.deep

EXAMPLES = ROOT / "docs/examples"
FILES = sorted(path.name for path in EXAMPLES.glob("*.py"))


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresDatabase]:
    with postgres_server() as running:
        yield PostgresDatabase(running.url)


async def run_example(name: str, **env: str) -> list[str]:
    env["PYTHONUNBUFFERED"] = ""  # Unbuffered, lines of different processes can interleave.
    return await check_output("-W", "error::ResourceWarning", str(EXAMPLES / name), env=env)


@pytest.mark.parametrize("name", FILES)
def test_example_says_how_it_is_run_and_stands_on_the_page(name: str) -> None:
    text = (EXAMPLES / name).read_text()
    assert text.startswith('"""')
    assert f"python {name}" in text.partition('"""\n')[0]
    assert f'--8<-- "{name}"' in (EXAMPLES / "index.md").read_text()


def test_page_shows_every_example_and_no_other() -> None:
    shown = re.findall(r'--8<-- "(.*)"', (EXAMPLES / "index.md").read_text())
    assert sorted(shown) == FILES


@pytest.mark.parametrize("is_own", [False, True], ids=["embedded", "own"])
async def test_two_instances_of_the_service_take_turns(is_own: bool, server: LockServer) -> None:
    """In the order of their tokens, from both processes; on either kind of server."""
    lines = await run_example(
        "fastapi_lock.py", **({"AIODLOCK_URL": server.url} if is_own else {})
    )
    found = [re.fullmatch(r"process (\d+) charged with token (\d+)", line) for line in lines]
    turns = [(int(match[1]), int(match[2])) for match in found if match]
    assert len(turns) == 6
    assert len({process for process, _ in turns}) == 2
    tokens = [token for _, token in turns]
    assert tokens == sorted(set(tokens))


async def test_worker_that_is_killed_leaves_its_row_to_the_other() -> None:
    """Row 3 is begun again by the other, with a larger token; no row is done twice."""
    lines = await run_example("worker_failover.py")
    begun = re.findall(r"worker (\d+) begins row 3 with token (\d+)", "\n".join(lines))
    (dead, early), (heir, late) = begun
    assert dead != heir
    assert int(late) > int(early)
    assert f"worker {dead} is killed" in lines
    assert "each row was done so many times: [1, 1, 1, 1, 1, 1, 1, 1]" in lines
    assert lines[-1].startswith("a write with the dead one's token is refused: ")


async def test_paused_worker_is_refused_by_postgresql(postgres: PostgresDatabase) -> None:
    """And the deposit of the one that came in between stands."""
    lines = await run_example("postgres_fencing.py", DATABASE_URL=await postgres.reset())
    assert lines[0] == "B is done"
    assert re.fullmatch(r"A is refused: it has \d+, and \d+ stands", lines[1])
    assert lines[2:] == ["total: 101"]


async def test_example_with_a_postgresql_leaves_there_what_it_found(
    postgres: PostgresDatabase,
) -> None:
    """A reader's own tables, with whatever names and rows; twice, and only the fence's are new."""
    url = await postgres.reset()
    async with postgres.admin() as admin:
        for name in ("accounts", "account", "todo"):
            await admin.execute(f"CREATE TABLE {name} (id BIGINT, owner TEXT)")
            await admin.execute(f"INSERT INTO {name} VALUES (7, 'a customer')")
        for _ in range(2):
            await run_example("postgres_fencing.py", DATABASE_URL=url)
        found = await admin.fetch("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        tables = {row["tablename"] for row in found}
        for name in ("accounts", "account", "todo"):
            assert [tuple(row) for row in await admin.fetch(f"SELECT * FROM {name}")] == [
                (7, "a customer")
            ]
    assert tables == {"accounts", "account", "todo", "aiodlock_fence", "aiodlock_fence_once"}


async def test_example_that_finds_a_table_of_its_name_touches_it_not(
    postgres: PostgresDatabase,
) -> None:
    """It fails; whose it is nobody knows."""
    url = await postgres.reset()
    async with postgres.admin() as admin:
        await admin.execute("CREATE TABLE aiodlock_example AS SELECT 7 AS total")
        with pytest.raises(AssertionError, match="already exists"):
            await run_example("postgres_fencing.py", DATABASE_URL=url)
        assert await admin.fetchval("SELECT total FROM aiodlock_example") == 7


@pytest.mark.parametrize("name", ["singleton_job.py", "fastapi_job.py"])
async def test_job_goes_on_when_an_instance_ends(name: str) -> None:
    """From start to start it is at least a second, by the server's clock, whoever runs it."""
    lines = await run_example(name)
    runs = [
        (match[1], int(match[2]) / 1e6)
        for line in lines
        if (match := re.fullmatch(r"(.+) cleans up, with token (\d+)", line))
    ]
    first, last = (line.removesuffix(" ends") for line in lines if line.endswith(" ends"))
    heir = [who for who, _ in runs][-1]
    assert heir == last != first
    gaps = [b - a for (_, a), (_, b) in itertools.pairwise(runs)]
    assert len(gaps) >= 2
    assert sorted(gaps)[1] >= 1, "one may be cut off, and begun again at once"


async def test_bots_are_shared_out_and_a_request_finds_its_owner() -> None:
    """When an instance ends, only its bots move."""
    lines = await run_example("partitioned_bots.py")
    assert re.fullmatch(r"(\d+) passes it on: (?!\1)\d+ answers for @bot0", lines[1])
    assert lines[4].endswith("nobody has @bot0 now")
    assert lines[5].endswith("answers for @bot40")
    assert lines[8:] in (["13 bots have moved"], ["14 bots have moved"])


async def test_tick_of_three_crontabs_is_worked_on_by_one(server: LockServer) -> None:
    """Also when the last machine comes after the job is done; to be locked out is no failure."""
    lines = await run_example("cron_job.py", AIODLOCK_URL=server.url)
    assert len([line for line in lines if line.startswith("the report is made")]) == 1
    ends = sorted(line for line in lines if line.startswith("machine"))
    assert ends == [f"machine {name}: exit code 0" for name in "ABC"]
    assert len(lines) == 4


@pytest.mark.parametrize("page", ["integrations/schedulers.md", "examples/cron_job.py"])
def test_lines_for_crontabs_are_understood_by_the_command_line(page: str) -> None:
    lines = re.findall(r"\* +aiodlock (run .*)", (ROOT / "docs" / page).read_text())
    assert lines
    for line in lines:
        args = _build_parser().parse_args(shlex.split(line))
        assert args.command[-1].startswith("/srv/")
