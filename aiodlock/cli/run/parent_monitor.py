"""A program that ends a command as soon as the `aiodlock run` that started both is gone.

It is started before the command, in the process group that the command joins, with every signal
blocked. Its stdin is a pipe that nobody else has: first comes the command's process id, then, when
`aiodlock run` ended in whatever way, the end. After a command that ended by itself the guard is
killed before the command's id can be another's. It imports nothing of aiodlock: so it costs about
4 MB, 20 ms of CPU at its start and nothing after that.
"""

import contextlib
import os
import signal


def main() -> None:
    """Wait for the end of stdin, then kill the command and the group."""
    pid = os.read(0, 32)
    os.read(0, 1)
    if pid:
        with contextlib.suppress(OSError):
            kill_command(int(pid))
    os.kill(0, signal.SIGKILL)


def kill_command(pid: int) -> None:
    """SIGKILL *pid*, which is no member of our group any more if it leads one of its own."""
    kill = os.killpg if os.getpgid(pid) == pid else os.kill
    kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
