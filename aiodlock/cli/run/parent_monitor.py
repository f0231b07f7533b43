"""A helper process that kills the command if `aiodlock run` dies.

The monitor starts before the command, with all signals blocked, and leads the process group that
the command joins. Its stdin is a private pipe from `aiodlock run`, which writes the command's PID.
The pipe reaches EOF when `aiodlock run` exits for any reason. If the command exits normally, the
monitor is killed before the command's PID can be reused.

This script does not import aiodlock, so it needs only about 4 MB of memory and 20 ms of CPU time
at startup.
"""

import contextlib
import os
import signal


def main() -> None:
    """Wait for EOF on stdin, then kill the command and the process group."""
    pid = os.read(0, 32)
    os.read(0, 1)
    if pid:
        with contextlib.suppress(OSError):
            kill_command(int(pid))
    os.kill(0, signal.SIGKILL)


def kill_command(pid: int) -> None:
    """Send SIGKILL to `pid`, or to its whole process group if it has started its own."""
    kill = os.killpg if os.getpgid(pid) == pid else os.kill
    kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
