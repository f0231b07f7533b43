"""Tell a mistake in the Sentinels' addresses or credentials from an outage."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from redis.exceptions import AuthenticationError, NoPermissionError, ResponseError

from ....._core.base.validation import shorten
from ..errors import describe_error

UNKNOWN_SERVICE: Final = "unknown service name"
# Redis 6.2 quotes the command's name differently from later versions.
_NOT_A_SENTINEL_PATTERN: Final = re.compile(r"unknown command .SENTINEL", re.IGNORECASE)


class QueryFailure(NamedTuple):
    """Why a query to a Sentinel failed. The exception is not kept, as its frames hold passwords."""

    description: str
    is_mistake: bool  # Whether the server answered, and would refuse a retry in the same way.


def classify_failure(error: Exception) -> QueryFailure:
    """Describe the error of a query to a Sentinel. If it shows a mistake, add advice.

    An unknown service name is no mistake, because an operator may start the Sentinels first, and
    register the service later.
    """
    description = describe_error(error)
    if isinstance(error, AuthenticationError):
        advice = "in a URL, check 'sentinel_password', and the port, which is usually 26379"
    elif isinstance(error, NoPermissionError):
        advice = "check the ACL rules of the Sentinel user"
    elif isinstance(error, ResponseError) and _NOT_A_SENTINEL_PATTERN.search(str(error)):
        advice = "this server is not a Sentinel; check the port, which is usually 26379"
    else:
        return QueryFailure(description, is_mistake=False)
    return QueryFailure(f"{description} ({advice})", is_mistake=True)


def describe_unknown_service(known_names: Iterable[str]) -> str:
    """Describe the reply of a Sentinel that monitors only the services in `known_names`."""
    names = ", ".join(map(repr, sorted(known_names))) or "none"
    return f"{UNKNOWN_SERVICE} (known names: {shorten(names)})"
