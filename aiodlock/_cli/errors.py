"""Exit codes of the `aiodlock` command, and the exception that reports a failed command."""

import enum


class ExitCode(enum.IntEnum):
    """Exit codes, which follow the conventions of sysexits.h and the shell.

    `CONFLICT` is 75 (`EX_TEMPFAIL`), which job schedulers treat as a temporary failure.
    """

    USAGE = 64
    UNREACHABLE = 69
    SOFTWARE = 70
    OS_ERROR = 71
    LOST = 74
    CONFLICT = 75
    PERMISSION_DENIED = 77
    NOT_EXECUTABLE = 126
    NOT_FOUND = 127


class CommandError(Exception):
    """Ends a command with a message and an exit code. The message must not contain a password."""

    def __init__(self, message: str, exit_code: int) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class UsageError(CommandError):
    """Ends a command whose arguments or environment variables are invalid."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ExitCode.USAGE)
