"""Exit codes of the `aiodlock` command, and the exception that reports a failed command."""

import enum
import itertools
from collections.abc import Sequence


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


def hide_split_password(message: str, arguments: Sequence[str], *, summary: str) -> str:
    """Return `message`, which quotes `arguments`, or `summary` if one may be part of a password.

    The shell splits an unquoted URL at a space. The pieces then look like names or options.
    """
    own = list(itertools.takewhile(lambda word: word != "--", arguments))
    from_first_url = itertools.dropwhile(lambda word: "://" not in word, own)
    for previous, word in itertools.pairwise(from_first_url):
        may_end_login = "@" in word and "://" not in word
        may_continue_parameter = "password=" in previous and not word.startswith("--")
        if may_end_login or may_continue_parameter:
            return (
                f"{summary}. The arguments are not shown, because a space may have split a URL's "
                "password. Write a space in a URL as %20"
            )
    return message
