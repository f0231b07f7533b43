"""`aiodlock ls`, `show`, `wait` and `break` on a cluster, over a quorum, and in a terminal."""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
import redis
from rich.text import Text

from aiodlock import LockClient
from aiodlock.testing import LockServer
from tests.cli.test_admin import names_of
from tests.support.cli_runner import PROGRAM, Operator, Terminal
from tests.support.compat import REDIS_PY
from tests.support.internals import ExitCode
from tests.support.polling import until
from tests.support.processes.base import Program
from tests.support.processes.cli_run import Run
from tests.support.redis.script_driver import A
from tests.support.servers import redis as topologies
from tests.support.servers.quorum import KEY, Nodes
from tests.support.servers.redis import Cluster, module_fixture

pytestmark = pytest.mark.deep

# A cluster


@module_fixture
async def cluster() -> AsyncIterator[Cluster]:
    if REDIS_PY < 8:
        pytest.skip("locks on a cluster need redis-py 8")
    async with topologies.cluster() as made:
        yield made


async def test_operator_of_a_cluster_sees_and_breaks_what_any_primary_has(
    cluster: Cluster, operator: Operator
) -> None:
    """The URL of one node is enough."""
    owners = await cluster.owners()
    names = sorted(cluster.name_on(node, owners) for node in cluster.nodes)
    url = ("--url", cluster.nodes[0].url)
    async with aclosing(cluster.client()) as redis, LockClient(redis) as locks:
        leases = [await locks.lock(name, auto_extend=False).acquire() for name in names]
        assert names_of((await operator("ls", "--json", *url)).json) == names
        for lease in leases:
            told = await operator("show", lease.name, "--json", *url)
            assert told.json["fencing_token"] == lease.fencing_token
            assert (await operator("break", lease.name, "--yes", *url)).code == 0
            assert (await operator("wait", lease.name, *url)).code == 0
            await lease.release()


async def test_operator_of_a_cluster_with_an_old_redis_py_is_told_which_it_needs(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a line, not as a traceback."""
    monkeypatch.setattr(redis, "__version__", "7.4.1")
    told = await operator("ls", "--url", cluster.nodes[0].url)
    assert (told.code, told.out) == (ExitCode.FAULT, "")
    assert "need redis-py 8.0 or newer" in told.err


async def test_run_on_a_cluster_locks_a_name_wherever_it_is(cluster: Cluster) -> None:
    """By the URL of any node, as the other commands do; nothing stays."""
    owners = await cluster.owners()
    for node in cluster.nodes:
        name = cluster.name_on(node, owners)
        key = f"aiodlock:{{{name}}}"
        command = ("sh", "-c", "echo $AIODLOCK_FENCING_TOKEN; read _ || sleep 600")
        async with Run(cluster.nodes[0].url, "-n", name, "--", *command) as running:
            fencing_token = await running.line()
            assert str(await topologies.ask(node, "GET", key)).endswith(f"/{fencing_token}")
            running.process.terminate()
            await running.ended()
            assert await topologies.ask(node, "EXISTS", key) == 0


async def test_ls_on_a_cluster_with_a_silent_primary_tells_what_the_others_have(
    cluster: Cluster, operator: Operator
) -> None:
    """And which of them it did not hear."""
    owners = await cluster.owners()
    first, silent, _ = cluster.nodes
    name, lost = cluster.name_on(first, owners), cluster.name_on(silent, owners)
    for node, each in ((first, name), (silent, lost)):
        await topologies.ask(node, "SET", f"aiodlock:{{{each}}}", "x", "PX", 60_000)
    silent.pause()
    try:
        told = await operator("ls", "--url", first.url)
    finally:
        silent.resume()
        await cluster.healed()
    assert told.code == 0
    assert name in told.out
    assert f"127.0.0.1:{silent.port} does not answer" in told.err


# A quorum


@pytest.fixture
def of_three(
    nodes: Nodes, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Operator:
    """Calls commands about the first three of the servers."""
    return Operator(capsys, monkeypatch, *nodes.urls[:3])


async def test_operator_of_a_quorum_sees_each_name_once_and_breaks_it_everywhere(
    nodes: Nodes, of_three: Operator
) -> None:
    """What a majority has, with what each node says."""
    async with LockClient.quorum(nodes.urls[:3]) as locks:
        lease = await locks.lock("n", auto_extend=False).acquire()

        async def is_on_every_node() -> bool:  # `acquire` returns as soon as a majority has it.
            values = (await nodes.values())[:3]
            return all(str(lease.fencing_token) in str(value) for value in values)

        await until(is_on_every_node)
        (only,) = (await of_three("ls", "--json")).json["names"]
        assert only["holder"] == lease.holder
        assert only["fencing_token"] == lease.fencing_token
        told, text = await of_three("show", "n", "--json"), await of_three("show", "n")
        assert [bool(node["holders"]) for node in told.json["nodes"]] == [True] * 3
        assert all(f"127.0.0.1:{server.port}" in text.out for server in nodes.servers[:3])
        assert lease.owner_token not in told.out + text.out
        assert (await of_three("break", "n", "--yes")).code == 0
        assert (await nodes.values())[:3] == [None] * 3
        await lease.release()


async def test_operator_of_a_quorum_sees_past_dead_nodes(nodes: Nodes, of_three: Operator) -> None:
    """What a majority has; and who is silent."""
    await nodes.put(KEY, f"{A}/1795992912345678", 0, 1)
    nodes.servers[2].kill()
    listed, shown = await of_three("ls"), await of_three("show", "n", "--json")
    assert "1795992912345678" in listed.out
    assert f"127.0.0.1:{nodes.servers[2].port} does not answer" in listed.err
    assert shown.json["held"] is True
    assert [node["trouble"] is None for node in shown.json["nodes"]] == [True, True, False]


async def test_operator_of_an_undecided_quorum_is_told(nodes: Nodes, of_three: Operator) -> None:
    """Who is silent may make a majority of what one of the others has: it is not free."""
    await nodes.put(KEY, f"{A}/1795992912345678", 0)
    nodes.servers[2].kill()
    assert (await of_three("show", "n", "--json")).json["held"] is None
    assert (await of_three("wait", "n", "--wait", "0")).code == 75
    assert "unknown" in (await of_three("ls")).out
    assert (await of_three("break", "n", "--yes")).code == 3


async def test_operator_of_a_dead_quorum_gets_69(nodes: Nodes, of_three: Operator) -> None:
    """With what each node said."""
    for server in nodes.servers[1:3]:
        server.kill()
    for argv in (["ls"], ["show", "n"], ["wait", "n", "--wait", "0"], ["break", "n", "--yes"]):
        told = await of_three(*argv)
        assert told.code == 69
        assert "too few nodes" in told.err
        assert told.err.count(f"redis://127.0.0.1:{nodes.servers[2].port}") == 1


# In processes of their own


async def _watched(url: str, word: str, *options: str) -> list[str]:
    """The lines of a watching `ls`, which is told to end once *word* came three times."""
    watching = ("-m", "aiodlock", "ls", "--watch", "0.1", *options)
    async with Program(*watching, env={"AIODLOCK_URL": url}) as program:
        for _ in range(3):
            await program.says(word)
        program.process.terminate()
        assert await program.ends() == 0
        return program.lines


async def test_ls_watching_without_a_terminal_tells_block_after_block(
    server: LockServer, locks: LockClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pipe gets no escape sequences, even with FORCE_COLOR. SIGTERM exits with code 0."""
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    async with locks.lock("a"):
        assert "\x1b" not in "".join(await _watched(server.url, server.url))
        rounds = [json.loads(line) for line in await _watched(server.url, "names", "--json")]
    assert all(names_of(each) == ["a"] for each in rounds)
    assert all(first["at"] < second["at"] for first, second in itertools.pairwise(rounds))


WATCH = (*PROGRAM, "ls", "--watch", "0.1")


async def _watch_screen(url: str, *, columns: int, rows: int = 24) -> list[str]:
    """Return the lines of one frame of `ls --watch`, after checking that Ctrl-C exits cleanly."""
    async with Terminal(url, *WATCH, columns=columns, rows=rows) as terminal:
        await terminal.shows("redis://", times=3)
        terminal.type(b"\x03")
        assert await terminal.ended() == 0
    assert "\x1b[?1049l" in terminal.text  # Leaves the alternate screen.
    frame = next(part for part in terminal.seen.split("\x1b[H") if "redis://" in part)
    return [Text.from_ansi(line).plain.rstrip() for line in frame.split("\r\n")]


async def test_ls_watch_fits_the_terminal_and_counts_hidden_rows(
    server: LockServer, locks: LockClient
) -> None:
    async with locks.all(*(f"a rather long name {number}" for number in range(20))):
        lines = await _watch_screen(server.url, columns=50, rows=8)
    assert len(lines) == 8
    assert max(map(len, lines)) <= 50
    assert sum(line.startswith("a rathe") for line in lines) == 4
    assert "and 16 more" in lines[-1]


async def test_ls_watch_does_not_render_rows_below_the_screen(
    server: LockServer, locks: LockClient
) -> None:
    """A long name would widen the first column if its row were rendered."""
    async with locks.all(*"abcdefgh", "z" * 30):
        lines = await _watch_screen(server.url, columns=140, rows=8)
    assert lines[1].startswith("name  held as")


async def test_ls_watch_shows_whole_numbers_in_80_columns(
    server: LockServer, locks: LockClient
) -> None:
    async with locks.lock("a") as one, locks.lock("n" * 400) as other:
        lines = await _watch_screen(server.url, columns=80)
    assert [int(line.split()[-1]) for line in lines[3:5]] == [
        one.fencing_token,
        other.fencing_token,
    ]
    assert lines[4].startswith("n" * 14)
    assert "n… " in lines[4]


@pytest.mark.parametrize(("encoding", "ellipsis"), [("utf-8", "…"), ("ascii", "?")])
async def test_ls_watch_shows_names_literally_in_60_columns(
    server: LockServer,
    locks: LockClient,
    monkeypatch: pytest.MonkeyPatch,
    encoding: str,
    ellipsis: str,
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", encoding)
    async with locks.all("\x1b[31m", ":lock:", "[/x]", "n" * 400):
        lines = await _watch_screen(server.url, columns=60)
    names = [line.split()[0] for line in lines[3:7]]
    assert names == [r"\e[31m", ":lock:", "[/x]", "n" * 7 + ellipsis]


async def test_ls_watching_through_an_outage_goes_on(server: LockServer) -> None:
    """It says that what it shows is old."""
    async with Terminal(server.url, *WATCH) as terminal:
        await terminal.shows("held as")
        server.kill()
        await terminal.shows("no answer now")
        server.restart()
        await topologies.ask(server, "SET", "aiodlock:{back}", "x", "PX", 60_000)
        await terminal.shows("back")
        terminal.process.send_signal(signal.SIGINT)
        assert await terminal.ended() == 0


@pytest.mark.parametrize(
    ("keys", "code", "is_held"), [(b"y\n", 0, False), (b"n\n", 1, True), (b"\x03", 130, True)]
)
async def test_break_in_a_terminal_asks_and_does_as_it_is_told(
    server: LockServer, locks: LockClient, keys: bytes, code: int, is_held: bool
) -> None:
    """It shows what it would break, first; one Ctrl-C ends it."""
    lease = await locks.lock("a", auto_extend=False).acquire()
    async with Terminal(server.url, *PROGRAM, "break", "a") as terminal:
        await terminal.shows("[y/N]")
        terminal.type(keys)
        assert await terminal.ended() == code
    assert (await locks.lock("a").inspect()).held is is_held
    await lease.release()
    seen = terminal.seen
    assert seen.index(str(lease.fencing_token)) < seen.index("Break it? [y/N]")
    assert ("interrupted" in seen) is (code == 130)
