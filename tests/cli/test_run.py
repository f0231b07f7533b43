"""`aiodlock run`: a command under a lock, whatever becomes of either."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import signal
import subprocess
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable
from pathlib import Path
from signal import Signals

import pytest
from redis.asyncio import Redis

from aiodlock import LockClient
from aiodlock.testing import LockServer
from tests.support.cli_runner import run_main
from tests.support.holders import script_digest
from tests.support.internals import SignalHandler, _run_process, redact_url
from tests.support.polling import wait_until
from tests.support.processes.base import run_python
from tests.support.processes.cli_run import (
    COMMAND_IGNORING_SIGTERM,
    COMMAND_WITH_CHILD,
    RUN_TIMEOUT_S,
    SHORT_TTL,
    CliRunProcess,
    get_process_state,
    is_alive,
    run_cli,
)
from tests.support.proxy import ChaosProxy
from tests.support.redis.keys import get_ttls, leftover_keys
from tests.support.servers.quorum import QuorumNodes
from tests.support.servers.redis import create_acl_user

pytestmark = pytest.mark.deep

KEY = "aiodlock:{n}"
RUN_COMMAND = (sys.executable, "-m", "aiodlock", "run")
THREE_URLS = ("--url", "redis://h", "--url", "redis://i", "--url", "redis://j")
# It ends with 0 when it gets SIGUSR1.
WAIT_FOR_SIGUSR1 = ("sh", "-c", "trap 'exit 0' USR1; echo ready; while :; do sleep 0.01; done")


# What the command has, and what its end means


@pytest.mark.parametrize(
    ("command", "code", "said"),
    [
        (["true"], 0, ""),
        (["sh", "-c", "exit 3"], 3, ""),
        (["sh", "-c", "kill -9 $$"], 137, ""),
        (["sh", "-c", "kill -TERM $$"], 143, ""),
        (["nowhere"], 127, "aiodlock: nowhere: No such file or directory\n"),
        (["/nowhere/program"], 127, "aiodlock: /nowhere/program: No such file or directory\n"),
        (["/etc/passwd"], 126, "aiodlock: /etc/passwd: Permission denied\n"),
    ],
)
async def test_run_ends_with_the_status_that_a_shell_would_give(
    server: LockServer, redis: Redis, command: list[str], code: int, said: str
) -> None:
    assert await run_cli(server.url, "-q", "n", "--", *command) == (code, "", said)
    assert await leftover_keys(redis) == []


async def test_script_without_interpreter_is_run_by_sh(server: LockServer, tmp_path: Path) -> None:
    """With its arguments and status, by its path or found in PATH: as `flock` has it."""
    script = tmp_path / "job"
    script.write_text('echo "$0 $1"; exit 5')
    script.chmod(0o755)
    path = f"{os.environ['PATH']}:{tmp_path}"
    for name in (str(script), "job"):
        ended = await run_cli(server.url, "n", "--", name, "one", PATH=path)
        assert ended == (5, f"{script} one\n", "")


async def test_run_that_can_start_no_process_ends_71(server: LockServer, redis: Redis) -> None:
    """No process can be started: a sentence, and no lock stays."""
    python = """
import os, sys
from aiodlock.cli import main
def fail(*_, **__):
    raise OSError(11, "Resource temporarily unavailable")
os.posix_spawn = fail
sys.exit(main())
"""
    arguments = ("-c", python, "run", "--url", server.url, "n", "--", "true")
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stderr=PIPE)
    _, err = await process.communicate()
    assert err == b"aiodlock: [Errno 11] Resource temporarily unavailable\n"
    assert process.returncode == 71
    assert await leftover_keys(redis) == []


def test_command_whose_output_finds_no_room_ends_71() -> None:
    command = f'"{sys.executable}" -m aiodlock doctor --url redis://127.0.0.1:1 >/dev/full'
    ended = subprocess.run(
        command, check=False, shell=True, capture_output=True, timeout=RUN_TIMEOUT_S
    )
    assert ended.returncode == 71
    assert ended.stderr == b"aiodlock: [Errno 28] No space left on device\n"


async def test_command_has_the_lease_in_its_environment(server: LockServer, redis: Redis) -> None:
    shell = "echo $AIODLOCK_NAME $AIODLOCK_FENCING_TOKEN $AIODLOCK_HOLDER; read _ || sleep 600"
    async with CliRunProcess(server.url, "n", "--", "sh", "-c", shell) as running:
        name, fencing_token, holder = (await running.read_line()).split()
        value = str(await redis.get(KEY))
        assert name == "n"
        assert value.startswith(f"{holder}:")
        assert value.endswith(f"/{fencing_token}")


async def test_command_has_our_descriptors_to_itself(server: LockServer, tmp_path: Path) -> None:
    """Every word of ours goes to stderr, and without -v there is none where all goes well."""
    everything = "cat; echo out; echo err >&2; echo three >&3"
    process = await asyncio.create_subprocess_shell(
        f'printf in | "$PYTHON" -m aiodlock run n -- sh -c "{everything}" 3>three',
        env=os.environ | {"PYTHON": sys.executable, "AIODLOCK_URL": server.url},
        cwd=tmp_path,
        stdout=PIPE,
        stderr=PIPE,
    )
    assert await process.communicate() == (b"inout\n", b"err\n")
    assert (tmp_path / "three").read_text() == "three\n"


async def test_command_is_told_of_a_closed_pipe_as_ever(server: LockServer) -> None:
    """SIGPIPE, which Python ignores, has its effect on the command."""
    code, out, _ = await run_cli(server.url, "n", "--", "sh", "-c", "yes | head -n 1; echo $?")
    assert (code, out) == (0, "y\n0\n")
    shell = 'trap "" USR1; sh -c "kill -PIPE \\$\\$"; echo $?'
    assert (await run_cli(server.url, "n", "--", "sh", "-c", shell))[1] == "141\n"


async def test_verbose_run_says_what_it_does(server: LockServer) -> None:
    _, out, err = await run_cli(
        server.url, "-v", "n", "--", "sh", "-c", "echo $AIODLOCK_FENCING_TOKEN"
    )
    waiting, got, ended = err.splitlines()
    assert waiting == "aiodlock: waiting for 'n'"
    assert re.fullmatch(
        rf"aiodlock: acquired 'n' after [\d.]+ s, fencing token {out.strip()}, ttl 30 s", got
    )
    assert ended == "aiodlock: the command exited with code 0; released 'n'"


async def test_run_without_dashes_takes_the_rest_as_the_command(server: LockServer) -> None:
    """As `flock` does; the command's own options are its own."""
    assert (await run_cli(server.url, "n", "echo", "-n", "a", "--", "b"))[1] == "a -- b"
    assert (await run_cli(server.url, "n", "--", "echo", "--", "-n"))[1] == "-- -n\n"


# Wrong usage


@pytest.mark.parametrize(
    ("argv", "word"),
    [
        ([], "required: NAME"),
        (["n"], "missing COMMAND"),
        (["n", "--"], "missing COMMAND"),
        (["n", "--", "", "argument"], "missing COMMAND"),
        (["n", "-n", "--", "true"], "-n must come before NAME"),
        (["-n", "-w", "1", "n", "--", "true"], "not allowed with"),
        (["-w", "soon", "n", "--", "true"], "invalid float"),
        (["-w", "-1", "n", "--", "true"], "wait_timeout"),
        (["-E", "256", "n", "--", "true"], "from 0 to 255"),
        (["--ttl", "soon", "n", "--", "true"], "invalid float"),
        (["--ttl", "0", "n", "--", "true"], "at least 0.01"),
        (["--ttl", "nan", "n", "--", "true"], "at least 0.01"),
        (["--max-hold", "1", "n", "--", "true"], "max_hold (at least ttl)"),
        (["--hold-at-least", "0", "n", "--", "true"], "hold_at_least"),
        (["--prefix", "{", "n", "--", "true"], "prefix"),
        (["", "--", "true"], "non-empty"),
        (["-q", "-v", "n", "--", "true"], "not allowed with"),
        (["--permits", "2", "--reader", "n", "--", "true"], "not allowed with"),
        (["--reader", "--writer", "n", "--", "true"], "not allowed with"),
        (["--permits", "0", "n", "--", "true"], "permits"),
        (["--permits", "some", "n", "--", "true"], "invalid int"),
        *(
            ([*kind, "--hold-at-least", "9", "n", "--", "true"], "with --permits, --reader or --w")
            for kind in (["--permits", "2"], ["--reader"], ["--writer"])
        ),
        *(
            (["--every", "9", *other, "n", "--", "true"], "--every cannot be combined")
            for other in (["-n"], ["--hold-at-least", "9"], ["--reader"], ["--permits", "2"])
        ),
        (["--every", "0", "n", "--", "true"], "at least 0.1"),
        (["--permits", "2", *THREE_URLS, "n", "--", "true"], "a semaphore is unsafe"),
        (["--url", "http://h", "n", "--", "true"], "--url: Unsupported URL scheme 'http'"),
        *(
            (["--url", url, "n", "--", "true"], "--url: Invalid Redis URL")
            for url in (
                *("redis://h?colour=red", "redis://h/prod", "redis://h/0/extra"),
                *("redis://h?protocol=9", "redis://h?encoding=nonsense", "redis://h?retry=3"),
                *("redis://h?credential_provider=x", "rediss://h?ssl_cert_reqs=foo"),
                *("redis://h/0?db=1&event_dispatcher=x", "redis://h?maint_notifications_config=x"),
            )
        ),
        (["--url", "redis://h", "--url", "redis://i", "n", "--", "true"], "3 or more"),
    ],
)
def test_run_used_wrongly_exits_64_and_says_what_is_allowed(
    argv: list[str], word: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AIODLOCK_URL", "redis://localhost:1")
    assert run_main("run", *argv) == 64
    assert word in capsys.readouterr().err


def test_run_without_a_server_exits_64_and_says_how_to_name_one(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """None is assumed: a machine without the variable must not lock a server of its own."""
    monkeypatch.delenv("AIODLOCK_URL", raising=False)
    assert run_main("run", "n", "--", "true") == 64
    assert "AIODLOCK_URL" in capsys.readouterr().err


def test_run_on_windows_exits_64_and_is_not_listed() -> None:
    """It has no such signals; the other commands are there."""
    python = """
import signal, sys
for name in ("SIGHUP", "SIGQUIT", "SIGUSR1"):
    type.__delattr__(signal.Signals, name)
    signal.Signals._member_map_.pop(name)
from aiodlock.cli import main
sys.exit(main())
"""
    code, _, stderr = run_python("-c", python, "run", "n", "--", "true")
    said = "aiodlock: `aiodlock run` requires Linux or macOS\n"
    assert (code, stderr) == (64, said)
    _, usage, _ = run_python("-c", python, "--help")
    assert "    wait " in usage
    assert "\n    run " not in usage


# Waiting


@pytest.mark.parametrize("between", [(), (*RUN_COMMAND, "m", "--")])
@pytest.mark.parametrize("kind", [(), ("--permits", "2"), ("--reader",)])
async def test_run_under_the_same_lock_exits_64_and_does_not_wait(
    server: LockServer, kind: tuple[str, ...], between: tuple[str, ...]
) -> None:
    """In the crontab, and again in the script that it starts: it would wait for its own end."""
    inner = (*between, *RUN_COMMAND, *kind, "n", "--", "echo", "ran")
    code, out, err = await run_cli(server.url, *kind, "n", "--", *inner)
    assert (code, out) == (64, "")
    assert "'n' is already held by an enclosing" in err


async def test_wait_under_the_same_lock_exits_64_and_does_not_wait(server: LockServer) -> None:
    """It waits for its own end, too; to ask once is no wait."""
    inner = (sys.executable, "-m", "aiodlock", "wait", "n")
    code, _, err = await run_cli(server.url, "n", "--", *inner)
    assert (code, "'n' is already held by an enclosing" in err) == (64, True)
    code, _, err = await run_cli(server.url, "n", "--", *inner, "-w", "0")
    assert (code, "timed out waiting for 'n'" in err) == (75, True)


@pytest.mark.parametrize("other", [["m"], ["--prefix", "other:", "n"]])
async def test_run_under_another_lock_runs(server: LockServer, other: list[str]) -> None:
    assert await run_cli(server.url, "n", "--", *RUN_COMMAND, *other, "--", "echo", "ran") == (
        0,
        "ran\n",
        "",
    )


async def test_program_that_waits_for_the_run_around_it_is_told_so(server: LockServer) -> None:
    """It takes the lock by the API, and would wait for its own end."""
    program = """
import asyncio, os
from aiodlock import LockClient, LockTimeout
async def main():
    async with LockClient.from_url(os.environ["AIODLOCK_URL"]) as locks:
        try:
            await locks.lock("n").acquire(wait_timeout=0)
        except LockTimeout as error:
            print(error)
asyncio.run(main())
"""
    _, out, _ = await run_cli(server.url, "n", "--", sys.executable, "-c", program)
    assert "held by the parent `aiodlock run` process " in out


async def test_runs_of_one_name_take_turns(server: LockServer, tmp_path: Path) -> None:
    shell = "echo in >> journal; sleep 0.05; echo out >> journal"
    command = ("n", "--", "sh", "-c", f"cd {tmp_path}; {shell}")
    ended = await asyncio.gather(*(run_cli(server.url, *command) for _ in range(4)))
    assert [code for code, _, _ in ended] == [0] * 4
    assert (tmp_path / "journal").read_text() == "in\nout\n" * 4


@pytest.mark.parametrize(
    ("options", "code"),
    [(["-n"], 75), (["--no-wait"], 75), (["-w", "2"], 75), (["-n", "-E", "9"], 9)],
)
async def test_run_that_does_not_get_the_lock_in_time_ends_without_the_command(
    server: LockServer, locks: LockClient, redis: Redis, options: list[str], code: int
) -> None:
    async with locks.lock("n") as lease:
        ended = await run_cli(server.url, *options, "n", "--", "echo", "ran")
        assert ended[:2] == (code, "")
        assert lease.holder in ended[2]
        quiet = await run_cli(server.url, "-q", *options, "n", "--", "echo", "ran")
        assert quiet == (code, "", "")
        assert await leftover_keys(redis, ignore_tombstones=True) == [KEY]


async def test_run_that_waited_begins_with_the_whole_ttl(
    server: LockServer, locks: LockClient, redis: Redis
) -> None:
    """An unconfirmed hand-off would last 6 s at most."""
    lease = await locks.lock("n").acquire()
    async with CliRunProcess(server.url, "-w", "60", "n", "--", *COMMAND_WITH_CHILD) as waiting:
        await wait_until(lambda: redis.pubsub_channels("aiodlock:inbox:*"))
        await lease.release()
        await waiting.wait_started()
        assert await redis.pttl(KEY) > 20_000


@pytest.mark.parametrize("name", ["HUP", "INT", "TERM", "USR1"])
async def test_signal_to_a_waiting_run_ends_it_and_its_place(
    server: LockServer, locks: LockClient, redis: Redis, name: str
) -> None:
    number = Signals[f"SIG{name}"]
    async with locks.lock("n"), CliRunProcess(server.url, "n", "--", "echo", "ran") as waiting:
        await wait_until(lambda: _count_waiters(locks))
        waiting.process.send_signal(number)
        assert await waiting.communicate() == (128 + number, "", "")
        assert not await _count_waiters(locks)
        assert await leftover_keys(redis, ignore_tombstones=True) == [KEY]


async def test_signal_before_the_grant_arrives_keeps_the_command_from_beginning(
    server: LockServer, proxy: ChaosProxy, redis: Redis
) -> None:
    """The lock is ours by then, and is given up."""
    digest = await script_digest(redis, "acquire")
    proxy.delay_replies(60, matching=digest.encode())
    async with CliRunProcess(proxy.url, "n", "--", "echo", "ran") as running:
        await wait_until(lambda: redis.exists(KEY))
        running.process.terminate()
        assert (await running.communicate())[:2] == (143, "")
        assert await leftover_keys(redis, ignore_tombstones=True) == []


# Signals


@pytest.mark.parametrize("name", ["HUP", "INT", "QUIT", "TERM"])
async def test_signal_reaches_the_whole_family(server: LockServer, redis: Redis, name: str) -> None:
    # A shell has its background processes ignore SIGINT and SIGQUIT; this one does not.
    code = "import subprocess, os; c = subprocess.Popen(['sleep', '600'])"
    python = f"{code}; print(os.getpid(), c.pid, flush=True); os.execvp('sleep', ['sleep', '600'])"
    number = Signals[f"SIG{name}"]
    async with CliRunProcess(server.url, "n", "--", "python3", "-S", "-c", python) as running:
        await running.wait_started()
        running.process.send_signal(number)
        assert (await running.communicate())[0] == 128 + number
        await running.wait_for_children_exit()
        assert await leftover_keys(redis) == []


@pytest.mark.parametrize(("sent", "heard"), [("USR1", "USR1"), ("ALRM", "ALRM"), ("TSTP", "CONT")])
async def test_personal_signal_reaches_the_command_alone(
    server: LockServer, sent: str, heard: str
) -> None:
    """A child would die of it. What SIGTSTP stops goes on at once, for nobody else could do it."""
    python = f"""
import signal, subprocess, sys, time
child = subprocess.Popen(["sleep", "600"])
def hear(*_):
    try:
        print(child.wait(0.2))
    except subprocess.TimeoutExpired:
        print("alive")
    child.kill()
    sys.exit(4)
signal.signal(signal.SIG{heard}, hear)
print("ready", flush=True)
while True:
    time.sleep(0.01)
"""
    async with CliRunProcess(server.url, "n", "--", "python3", "-S", "-c", python) as running:
        assert await running.read_line() == "ready"
        running.process.send_signal(Signals[f"SIG{sent}"])
        assert (await running.communicate())[:2] == (4, "alive\n")


async def test_signal_that_was_ignored_from_the_start_stays_so(server: LockServer) -> None:
    """As `nohup` wants it: for the run, and for the command."""
    process = await asyncio.create_subprocess_shell(
        f'trap "" HUP; exec "$PYTHON" -m aiodlock run --url {server.url} n --'
        ' sh -c "echo ready; kill -HUP \\$\\$; read _; echo alive"',
        env=os.environ | {"PYTHON": sys.executable},
        stdin=PIPE,
        stdout=PIPE,
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"ready\n"
    process.send_signal(signal.SIGHUP)
    assert (await process.communicate(b"\n"))[0] == b"alive\n"
    assert process.returncode == 0


IGNORE_SIGCHLD = "signal.signal(signal.SIGCHLD, signal.SIG_IGN)"
BLOCK_SIGNALS = "signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, signal.SIGTERM})"


def start_with_preamble(before: str, url: str, *arguments: str) -> Awaitable[Process]:
    """`aiodlock run`, by somebody who did *before* and has left it so."""
    python = f"""
import os, signal, sys
{before}
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""
    return asyncio.create_subprocess_exec(
        *(sys.executable, "-c", python, "-m", "aiodlock", "run", "--url", url, *arguments),
        stdout=PIPE,
    )


@pytest.mark.parametrize("before", [IGNORE_SIGCHLD, BLOCK_SIGNALS])
async def test_run_started_deaf_to_children_hears_the_end(server: LockServer, before: str) -> None:
    """It is inherited, from daemons and from threads of other runtimes."""
    process = await start_with_preamble(
        before, server.url, "n", "--", "sh", "-c", "echo begun; exit 7"
    )
    async with asyncio.timeout(RUN_TIMEOUT_S):
        assert (await process.communicate())[0] == b"begun\n"
    assert process.returncode == 7


async def test_run_by_who_has_blocked_sigterm_hears_it_and_the_command_has_it_blocked(
    server: LockServer, locks: LockClient
) -> None:
    """While it waits it ends of it; what it starts, it starts as it was started."""
    status = ("n", "--", "grep", "SigBlk", "/proc/self/status")
    process = await start_with_preamble(BLOCK_SIGNALS, server.url, *status)
    out, _ = await process.communicate()
    blocked = int(out.split()[1], 16)
    assert {number for number in Signals if blocked >> (number - 1) & 1} == {
        *(Signals.SIGCHLD, Signals.SIGTERM)
    }
    async with locks.lock("n"):
        process = await start_with_preamble(BLOCK_SIGNALS, server.url, "n", "--", "true")
        await wait_until(lambda: _count_waiters(locks), timeout_s=RUN_TIMEOUT_S)
        process.send_signal(signal.SIGTERM)
        async with asyncio.timeout(RUN_TIMEOUT_S):
            assert await process.wait() == 143


async def test_command_that_somebody_stops_keeps_its_lock(server: LockServer, redis: Redis) -> None:
    """SIGSTOP is an operator's, who lets it go on when he likes; SIGTERM still ends it."""
    async with CliRunProcess(server.url, *SHORT_TTL, "n", "--", *COMMAND_WITH_CHILD) as running:
        await running.wait_started()
        os.kill(running.pids[0], signal.SIGSTOP)
        value = await redis.get(KEY)
        await wait_until(lambda: get_process_state(running.pids[0]) == "T")
        await _wait_until_extended(redis)
        assert (value, get_process_state(running.pids[0])) == (await redis.get(KEY), "T")
        running.process.terminate()
        assert (await running.communicate())[0] == 143


# The end of a run that nobody can hear


@pytest.mark.parametrize("around", [(), ("setsid",)], ids=["", "leads a session"])
async def test_killed_run_takes_the_command_and_its_own_along(
    server: LockServer, redis: Redis, around: tuple[str, ...]
) -> None:
    """Also where SIGTERM would not end them, or they left our group. The key keeps its ttl."""
    async with CliRunProcess(server.url, "n", "--", *around, *COMMAND_IGNORING_SIGTERM) as running:
        await running.wait_started()
        command, child = running.pids
        assert (os.getsid(command) == command == os.getpgid(child)) is bool(around)
        # Once it sleeps, it has told the guard, which it does right after the start.
        await wait_until(lambda: get_process_state(running.process.pid) == "S", RUN_TIMEOUT_S)
        running.process.kill()
        await running.wait_for_children_exit()
        assert 0 < (await get_ttls(redis))[KEY] <= 30_000


async def test_command_dies_with_whatever_fails_in_us() -> None:
    """Before the error goes on, and with it the lock."""
    with SignalHandler() as inbox:
        with pytest.raises(ZeroDivisionError):
            async with (
                asyncio.timeout(RUN_TIMEOUT_S),
                _run_process.spawn_child(
                    COMMAND_IGNORING_SIGTERM, os.environ, inbox, lambda: True
                ) as child,
            ):
                raise ZeroDivisionError
        assert child.exit_status.result() == 137


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_run_leaves_no_guard_behind(server: LockServer, number: Signals) -> None:
    """It ends with the command; and with us, if we are killed."""
    async with CliRunProcess(server.url, "n", "--", *COMMAND_WITH_CHILD) as running:
        await running.wait_started()
        running.pids.append(os.getpgid(running.pids[0]))
        assert is_alive(running.pids[-1])
        running.process.send_signal(number)
        if number == signal.SIGTERM:
            await running.communicate()
            assert not is_alive(running.pids[-1])
        await running.wait_for_children_exit()


async def test_run_whose_guard_was_killed_says_so_once(server: LockServer) -> None:
    """It goes on: nobody but us could end the command with us."""
    async with CliRunProcess(server.url, "-q", "n", "--", *COMMAND_WITH_CHILD) as quiet:
        await quiet.wait_started()
        quiet.process.terminate()
        assert (await quiet.communicate())[2] == ""
    async with CliRunProcess(server.url, "n", "--", *COMMAND_WITH_CHILD) as running:
        await running.wait_started()
        os.kill(os.getpgid(running.pids[0]), signal.SIGKILL)
        assert "the monitor process was killed" in await running.expect_stderr("monitor")
        running.process.terminate()
        assert "monitor" not in (await running.communicate())[2]


async def test_guard_outlives_the_signals_that_its_group_gets(server: LockServer) -> None:
    """A command that did not end of them still ends with us."""
    shell = "trap 'echo heard' HUP INT QUIT TERM; echo $$; while :; do sleep 0.01; done"
    async with CliRunProcess(server.url, "n", "--", "sh", "-c", shell) as running:
        await running.wait_started()
        for name in ("HUP", "INT", "QUIT", "TERM"):
            running.process.send_signal(Signals[f"SIG{name}"])
            assert await running.read_line() == "heard"
        assert is_alive(os.getpgid(running.pids[0]))
        running.process.kill()
        await running.wait_for_children_exit()


# Loss of the lease


# It ends at SIGTERM, and leaves one that does not.
LEAVES_CHILD_BEHIND = ("sh", "-c", "sh -c 'trap \"\" TERM; echo $PPID $$; sleep 600' & wait")
LOCAL_EXPIRY_MESSAGE = "it could not be extended; sending SIGTERM to the command, then SIGKILL in"


@pytest.mark.parametrize(
    ("loss", "command", "told"),
    [
        *(
            ("deleted", command, "deleted")
            for command in (COMMAND_WITH_CHILD, COMMAND_IGNORING_SIGTERM, LEAVES_CHILD_BEHIND)
        ),
        ("taken", COMMAND_IGNORING_SIGTERM, "a different owner"),
        ("frozen", COMMAND_IGNORING_SIGTERM, LOCAL_EXPIRY_MESSAGE),
    ],
)
async def test_run_that_loses_the_lock_ends_the_command(
    server: LockServer, redis: Redis, loss: str, command: tuple[str, ...], told: str
) -> None:
    """SIGTERM, soon SIGKILL, to all of its group; 74."""
    async with CliRunProcess(server.url, *SHORT_TTL, "-q", "n", "--", *command) as running:
        await running.wait_started()
        if loss == "deleted":
            await redis.delete(KEY)
        elif loss == "taken":
            await redis.set(KEY, "another")
        else:
            server.pause()
        code, _, err = await running.communicate()
        await running.wait_for_children_exit()
        assert (code, told in err) == (74, True)
        if loss in ("deleted", "taken"):
            assert await redis.get(KEY) == (None if loss == "deleted" else "another")


@pytest.mark.parametrize(("by", "code"), [("SIGTERM", 5), ("loss", 74)], ids=["SIGTERM", "loss"])
async def test_command_ends_in_order(server: LockServer, redis: Redis, by: str, code: int) -> None:
    """A signal to us is passed on, and we wait; after a loss its status is not ours."""
    shell = "trap 'echo cleaned; exit 5' TERM; echo ready; while :; do sleep 0.01; done"
    async with CliRunProcess(server.url, *SHORT_TTL, "n", "--", "sh", "-c", shell) as running:
        assert await running.read_line() == "ready"
        if by == "loss":
            await redis.delete(KEY)
        else:
            running.process.terminate()
        assert (await running.communicate())[:2] == (code, "cleaned\n")


async def test_command_that_ends_in_time_is_not_lost(server: LockServer, redis: Redis) -> None:
    async with CliRunProcess(server.url, *SHORT_TTL, "n", "--", *WAIT_FOR_SIGUSR1) as running:
        await running.read_line()
        await _wait_until_extended(redis)
        running.process.send_signal(signal.SIGUSR1)
        assert await running.communicate() == (0, "", "")
    assert await leftover_keys(redis) == []


async def test_max_hold_ends_the_command(server: LockServer) -> None:
    options = ("--ttl", "2", "--max-hold", "2")
    assert (await run_cli(server.url, *options, "n", "--", *COMMAND_IGNORING_SIGTERM))[0] == 74


@pytest.mark.parametrize("loss", ["key", "server"])
async def test_loss_without_notice_is_told_at_the_end(
    server: LockServer, redis: Redis, loss: str
) -> None:
    """By the release: 74, for the work was not under the lock. If no server answers it was."""
    async with CliRunProcess(server.url, "n", "--", *WAIT_FOR_SIGUSR1) as running:
        await running.read_line()
        if loss == "key":
            await redis.delete(KEY)
        else:
            server.kill()
        running.process.send_signal(signal.SIGUSR1)
        code, _, err = await running.communicate()
        if loss == "key":
            assert (code, "deleted" in err) == (74, True)
            assert "the command had already exited with code 0" in err
        else:
            assert (code, "release" in err) == (0, True)


# Servers that are not there, or do not allow it


@pytest.mark.parametrize(
    ("place", "options", "code", "said"),
    [
        ("127.0.0.1:1/3", ["-n"], 69, "aiodlock: redis://127.0.0.1:1/3: "),
        # It would wait for ever, and it can never be had.
        ("someone:hidden@127.0.0.1:{port}", [], 77, "Redis rejected the login: "),
        ("127.0.0.1:{port}/99", [], 77, "Redis rejected the login: "),
    ],
)
async def test_run_without_a_server_or_a_login_says_so(
    server: LockServer, place: str, options: list[str], code: int, said: str
) -> None:
    url = f"redis://{place.format(port=server.port)}"
    ended, out, err = await run_cli(url, *options, "n", "--", "echo", "ran")
    assert (ended, out, err.count("\n"), said in err) == (code, "", 1, True)


async def test_run_that_is_not_allowed_says_what_is_missing(server: LockServer) -> None:
    async with create_acl_user(server, "+ping") as poor:
        code, out, err = await run_cli(poor.url(server), "n", "--", "echo", "ran")
    assert (code, out, "eval" in err.lower(), poor.password in err) == (77, "", True, False)


async def test_run_of_a_name_that_is_locked_in_another_way_exits_70(
    server: LockServer, redis: Redis, locks: LockClient
) -> None:
    """One name, one kind of lock; and a list will not become one by waiting."""
    await redis.rpush(KEY, "item")
    async with locks.semaphore("s", permits=2):
        for name in ("n", "s"):
            code, out, err = await run_cli(server.url, "-w", "5", name, "--", "echo", "ran")
            assert (code, out, f"'{name}'" in err) == (70, "", True)


@pytest.mark.parametrize("by_option", [False, True])
async def test_password_is_shown_nowhere(server: LockServer, by_option: bool) -> None:
    """Not in what we say, nor to those who look at the processes that we start."""
    url = server.url.replace("redis://", "redis://default:geheim@")  # Any will do.
    options = ["--url", url] if by_option else []
    async with CliRunProcess(
        None if by_option else url, "-v", *options, "n", "--", *COMMAND_WITH_CHILD
    ) as running:
        await running.wait_started()
        guard = os.getpgid(running.pids[0])
        seen = _read_cmdline_and_environ(guard)
        if by_option:
            seen += _read_cmdline_and_environ(running.pids[0])
        running.process.terminate()
        _, out, err = await running.communicate()
        assert "acquired 'n' after" in err
        assert "geheim" not in seen + out + err


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://h", "redis://h"),
        ("redis://:geheim@h:7/3?password=geheim", "redis://h:7/3"),
        ("rediss://user:geheim@h", "rediss://h"),
        ("redis://:geheim", "an unreadable URL"),
        ("redis://:geh/eim@h", "an unreadable URL"),
        ("redis://:1geheim@h/x", "redis://h"),
        ("unix://user:geheim@/run/valkey.sock?db=1", "unix:///run/valkey.sock"),
        ("unix:///run/valkey.sock", "unix:///run/valkey.sock"),
    ],
)
def test_shown_url_has_no_password(url: str, expected: str) -> None:
    assert redact_url(url) == expected


# Options of the lock


async def test_run_with_hold_at_least_does_not_wait(
    server: LockServer, locks: LockClient, redis: Redis
) -> None:
    assert (await run_cli(server.url, "--hold-at-least", "60", "n", "--", "true"))[0] == 0
    assert 30_000 < await redis.pttl(KEY) <= 60_000
    assert await locks.lock("n").try_acquire() is None


async def test_runs_with_permits_are_inside_together_up_to_that_many(server: LockServer) -> None:
    options = ("--permits", "2", "n", "--")
    async with (
        CliRunProcess(server.url, *options, *COMMAND_WITH_CHILD) as one,
        CliRunProcess(server.url, *options, *COMMAND_WITH_CHILD) as other,
    ):
        await one.wait_started()
        await other.wait_started()
        assert (await run_cli(server.url, "-n", *options, "true"))[0] == 75
        one.process.send_signal(signal.SIGTERM)
        assert (await run_cli(server.url, *options, "true"))[0] == 0


async def test_readers_run_together_and_writers_alone(server: LockServer) -> None:
    told = ("sh", "-c", 'test "$AIODLOCK_FENCING_TOKEN" -gt 0 && echo $AIODLOCK_HOLDER')
    async with CliRunProcess(server.url, "--reader", "n", "--", *COMMAND_WITH_CHILD) as reader:
        await reader.wait_started()
        code, holder, _ = await run_cli(server.url, "-n", "--reader", "n", "--", *told)
        assert (code, holder.count(":")) == (0, 1)
        assert (await run_cli(server.url, "-n", "--writer", "n", "--", "true"))[0] == 75
        reader.process.send_signal(signal.SIGTERM)
        await reader.communicate()
    code, holder, _ = await run_cli(server.url, "-n", "--writer", "n", "--", *told)
    assert (code, holder.count(":")) == (0, 1)


async def test_run_with_a_prefix_locks_under_it(server: LockServer, redis: Redis) -> None:
    async with CliRunProcess(
        server.url, "--prefix", "jobs:", "n", "--", *COMMAND_WITH_CHILD
    ) as running:
        await running.wait_started()
        assert await redis.exists("jobs:{n}")
        assert await leftover_keys(redis) == []


@pytest.mark.parametrize("between", [" ", ","])
async def test_run_on_several_urls_locks_a_majority(nodes: QuorumNodes, between: str) -> None:
    url = between.join(nodes.urls)
    command = ("sh", "-c", "echo $AIODLOCK_FENCING_TOKEN; sleep 600")
    async with CliRunProcess(url, "n", "--", *command) as running:
        fencing_token = await running.read_line()
        values = await nodes.get_values(KEY)
        holding = [value for value in values if f"/{fencing_token}" in str(value)]
        assert len(holding) > len(values) / 2


async def _wait_until_extended(redis: Redis) -> None:
    """Wait until the TTL of the lock goes up."""
    readings = [await redis.pttl(KEY)]

    async def has_gone_up() -> bool:
        readings.append(await redis.pttl(KEY))
        return bool(readings[-1] > readings[-2])

    await wait_until(has_gone_up)


async def _count_waiters(locks: LockClient) -> int:
    return (await locks.lock("n").inspect()).waiters


def _read_cmdline_and_environ(pid: int) -> str:
    proc = Path(f"/proc/{pid}")
    return (proc / "cmdline").read_text() + (proc / "environ").read_text()


# Again and again


async def test_command_runs_every_so_often_on_one_machine(server: LockServer) -> None:
    """By the server's clock, of which the fencing token has the microseconds."""
    options = ("--every", "1", "n", "--", "sh", "-c", "echo $AIODLOCK_FENCING_TOKEN")
    async with (
        CliRunProcess(server.url, *options) as one,
        CliRunProcess(server.url, *options) as other,
    ):
        grants = sorted([int(await each.read_line()) / 1e6 for each in (one, other) * 2])
        for each in (one, other):
            each.process.send_signal(signal.SIGTERM)
            assert (await each.communicate())[0] == 128 + signal.SIGTERM
    assert all(b - a >= 1 for a, b in itertools.pairwise(grants))


@pytest.mark.parametrize(
    ("command", "is_done"),
    [
        (("sh", "-c", "trap 'exit 0' TERM; echo $$; while :; do sleep 0.01; done"), True),
        (COMMAND_WITH_CHILD, False),
    ],
)
async def test_signal_ends_it_with_its_command(
    server: LockServer, redis: Redis, command: tuple[str, ...], *, is_done: bool
) -> None:
    """A run that ended well all the same counts; one that was cut off leaves the name free."""
    async with CliRunProcess(server.url, "--every", "30", "n", "--", *command) as run_:
        await run_.wait_started()
        run_.process.send_signal(signal.SIGTERM)
        assert (await run_.communicate())[0] == 128 + signal.SIGTERM
        await run_.wait_for_children_exit()
    assert (":0/" in str(await redis.get(KEY))) == is_done


async def test_command_that_fails_or_hangs_is_told_of_in_a_line_and_run_again(
    server: LockServer, redis: Redis
) -> None:
    for options, command, why in (
        ((), "exit 3", "the command exited with code 3"),
        (("--ttl", "1", "--max-hold", "1"), "sleep 600", "Timed out after max_hold=1 s"),
    ):
        await redis.flushall()  # The previous process may have been killed holding the lock.
        async with CliRunProcess(
            server.url, "--every", "30", *options, "n", "--", "sh", "-c", command
        ) as run_:
            for _ in range(2):
                # A pause of the machine can add warnings about the short lease.
                line = await run_.expect_stderr(why if options else "")
                assert line == f"aiodlock: Job 'n' failed: {why}\n"
