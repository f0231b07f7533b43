"""Hide a URL's user name in a rejected login, if the URL has no password.

Whoever writes `postgresql://PASSWORD@host` sends the password as the user name, and the server
quotes that name when it rejects the login.
"""

import re
from collections.abc import Iterator
from typing import Final

import asyncpg

# The SQLSTATE codes with which PostgreSQL (28) and poolers reject a login. The other errors are
# left alone, because a name that has logged in is no password.
_LOGIN_SQLSTATES: Final = ("28", "08P01", "XX000")
_MAX_NAME_BYTES: Final = 63  # PostgreSQL truncates a longer name.
_MASK: Final = "***"
_EXPLANATION: Final = (
    " (the user name is hidden in case it is a password; to give both, write user:password@host)"
)


def hide_lone_user(error: BaseException, user: str) -> None:
    """Mask `user` in `error`, and in the errors of the earlier attempts that are chained to it."""
    truncated = user.encode()[:_MAX_NAME_BYTES].decode(errors="ignore")
    # Do not look for quotes, because they depend on the server's language, and poolers omit them.
    pattern = re.compile(rf"(?<!\w)({re.escape(user)}|{re.escape(truncated)})(?!\w)")
    for each in _iter_chain(error):
        if isinstance(each, asyncpg.PostgresError) and each.sqlstate.startswith(_LOGIN_SQLSTATES):
            _mask(each, pattern)


def _mask(error: asyncpg.PostgresError, pattern: re.Pattern[str]) -> None:
    if pattern.search(error.message):
        error.message = pattern.sub(_MASK, error.message) + _EXPLANATION
        error.args = (error.message,)
    if error.detail:
        error.detail = pattern.sub(_MASK, error.detail)
    if error.hint:
        error.hint = pattern.sub(_MASK, error.hint)


def _iter_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and each error that led to it, once, even if the chain has a cycle."""
    chain = [error]
    for each in chain:
        yield each
        for earlier in (each.__cause__, each.__context__):
            if earlier is not None and earlier not in chain:
                chain.append(earlier)
