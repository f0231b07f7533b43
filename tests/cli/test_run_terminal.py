"""`aiodlock run` at a terminal: who may read from it, and what its keys do."""

from __future__ import annotations

import shlex
import signal
import sys
from pathlib import Path

import pytest
from redis.asyncio import Redis

from aiodlock import LockClient
from aiodlock.testing import LockServer
from tests.support.cli_runner import COMMAND_TIMEOUT_S, PseudoTerminal
from tests.support.polling import wait_until
from tests.support.processes.cli_run import SHORT_TTL, get_process_state
from tests.support.redis.keys import leftover_keys

pytestmark = pytest.mark.deep

CTRL_C, CTRL_Z = b"\x03", b"\x1a"
RUN_COMMAND = (sys.executable, "-m", "aiodlock", "run")
READ_LINE_COMMAND = ("sh", "-c", "echo re''ady; read line; echo got:$line")
# One that ignores SIGTTIN is told that it cannot read, if it has not the terminal.
IGNORE_SIGTTIN_SCRIPT = (
    "import signal, sys; signal.signal(signal.SIGTTIN, signal.SIG_IGN); "
    "print('rea' + 'dy', flush=True); print('got:' + sys.stdin.readline(), flush=True)"
)
IGNORE_SIGTTIN_COMMAND = ("python3", "-S", "-c", IGNORE_SIGTTIN_SCRIPT)
# No shell, which may overhear a signal while it starts a process.
SLEEP_COMMAND = (
    "python3",
    "-S",
    "-c",
    "import time; print('rea' + 'dy', flush=True); time.sleep(600)",
)


async def test_command_reads_from_the_terminal(server: LockServer) -> None:
    """Although it is in a process group of its own."""
    async with PseudoTerminal(server.url, *RUN_COMMAND, "n", "--", *READ_LINE_COMMAND) as terminal:
        await terminal.expect("ready")
        terminal.send_keys(b"word\n")
        await terminal.expect("got:word")
        assert await terminal.wait_for_exit() == 0


async def test_command_in_a_pipeline_reads_the_terminal(server: LockServer, tmp_path: Path) -> None:
    """Not before, for the rest of the pipeline may be who uses it."""
    command = shlex.join(
        [*RUN_COMMAND, "n", "--", "sh", "-c", "echo ready >&2; read line; echo $line"]
    )
    async with PseudoTerminal(server.url, "sh", "-c", f"{command} > {tmp_path}/out") as terminal:
        await terminal.expect("ready")
        terminal.send_keys(b"word\n")
        assert await terminal.wait_for_exit() == 0
        assert (tmp_path / "out").read_text() == "word\n"


@pytest.mark.parametrize("is_in_a_loop", [False, True])
async def test_ctrl_c_ends_both_of_us(server: LockServer, redis: Redis, is_in_a_loop: bool) -> None:
    """By the same signal, as a shell expects of what it runs: so a loop around us ends, too."""
    program: tuple[str, ...] = (*RUN_COMMAND, "n", "--", *SLEEP_COMMAND)
    if is_in_a_loop:
        program = ("sh", "-c", f"for i in 1 2; do {shlex.join(program)}; done; echo after")
    async with PseudoTerminal(server.url, *program) as terminal:
        await terminal.expect("ready")
        terminal.send_keys(CTRL_C)
        assert await terminal.wait_for_exit() == -signal.SIGINT
        assert "ready" not in terminal.unread_output
        assert "after" not in terminal.unread_output
        assert await leftover_keys(redis) == []


async def test_ctrl_c_that_the_command_handles_is_its_own_affair(server: LockServer) -> None:
    """Its status is ours then."""
    shell = "trap 'exit 4' INT; echo ready; while :; do sleep 0.01; done"
    async with PseudoTerminal(server.url, *RUN_COMMAND, "n", "--", "sh", "-c", shell) as terminal:
        await terminal.expect("ready")
        terminal.send_keys(CTRL_C)
        assert await terminal.wait_for_exit() == 4


@pytest.mark.parametrize(
    "command", [READ_LINE_COMMAND, IGNORE_SIGTTIN_COMMAND], ids=["reads", "deaf"]
)
async def test_ctrl_z_and_fg_stop_and_go_on(server: LockServer, command: tuple[str, ...]) -> None:
    """The shell sees one job, which is stopped; it has the terminal again before it goes on."""
    async with PseudoTerminal(server.url, "sh", "-i") as terminal:
        await terminal.expect("prompt>")
        terminal.send_keys(f"{shlex.join([*RUN_COMMAND, 'n', '--', *command])}\n".encode())
        await terminal.expect("ready")
        terminal.send_keys(CTRL_Z)
        await terminal.expect("Stopped")
        await terminal.expect("prompt>")
        terminal.send_keys(b"fg\nword\n")
        await terminal.expect("got:word")


async def test_job_in_the_background_that_reads_is_stopped_as_any(server: LockServer) -> None:
    """Until it is brought to the front."""
    async with PseudoTerminal(server.url, "sh", "-i") as terminal:
        await terminal.expect("prompt>")
        terminal.send_keys(
            f"{shlex.join([*RUN_COMMAND, 'n', '--', *READ_LINE_COMMAND])} &\n".encode()
        )
        await terminal.expect("ready")
        await wait_until(
            lambda: _get_child_state(terminal.process.pid) == "T", timeout_s=COMMAND_TIMEOUT_S
        )
        terminal.send_keys(b"fg\nword\n")
        await terminal.expect("got:word")


async def test_ctrl_z_without_a_shell_does_nothing(server: LockServer) -> None:
    """Nobody could let it go on, as the kernel knows: a container's first process, for one."""
    async with PseudoTerminal(server.url, *RUN_COMMAND, "n", "--", *READ_LINE_COMMAND) as terminal:
        await terminal.expect("ready")
        terminal.send_keys(CTRL_Z)
        await terminal.expect("^Z")
        terminal.send_keys(b"word\n")
        await terminal.expect("got:word")
        assert await terminal.wait_for_exit() == 0


async def test_job_stopped_too_long(server: LockServer, locks: LockClient, tmp_path: Path) -> None:
    """While it was stopped nobody extended it: the next holder may be at work."""
    python = (
        f"import time; out = open('{tmp_path}/out', 'a', 1); out.write('more\\n')\n"
        "print('re' + 'ady', flush=True)\n"
        "while True: out.write('more\\n'); time.sleep(0.01)"
    )
    command = shlex.join([*RUN_COMMAND, *SHORT_TTL, "n", "--", "python3", "-S", "-c", python])
    async with PseudoTerminal(server.url, "sh", "-i") as terminal:
        await terminal.expect("prompt>")
        terminal.send_keys(f"{command}\n".encode())
        await terminal.expect("ready")
        terminal.send_keys(CTRL_Z)
        await terminal.expect("Stopped")
        done = (tmp_path / "out").read_text()
        assert done
        async with locks.lock("n"):
            pass
        terminal.send_keys(b"fg\n")
        await terminal.expect("sending SIGTERM to the command")
        await terminal.expect("prompt>")
        assert (tmp_path / "out").read_text() == done


@pytest.mark.parametrize("tostop", [False, True])
async def test_we_speak_from_the_background(server: LockServer, redis: Redis, tostop: bool) -> None:
    """Also where `stty tostop` would stop who speaks from the background."""
    stty = "stty tostop; " if tostop else ""
    shell = f"{stty}echo ready; while :; do sleep 0.01; done"
    options = (*SHORT_TTL, "n", "--")
    async with PseudoTerminal(server.url, *RUN_COMMAND, *options, "sh", "-c", shell) as terminal:
        await terminal.expect("ready")
        await redis.delete("aiodlock:{n}")
        await terminal.expect("sending SIGTERM to the command")
        assert await terminal.wait_for_exit() == 74


def _get_child_state(pid: int) -> str:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return get_process_state(int(children[0]))
