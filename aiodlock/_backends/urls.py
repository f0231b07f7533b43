"""Reads the URL of a store that has several servers: `scheme://user:password@a:1,b:2/path?x=y`.

No error shows a part of the URL: where a password was not escaped, any part may be a piece of it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import unquote

_URL: Final = re.compile(r"(\w+)://(?:([^/?#]*)@)?([^/?#@]+)(/[^?#@]*)?(?:\?([^#@]*))?")
_ENDPOINT: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]+)\]|((?:[\w-]{1,63}\.)*[\w-]{1,63}\.?))(?::([0-9]{1,5}))?", re.ASCII
)
_PORT_MAX: Final = 65535


class Endpoint(NamedTuple):
    """Where one server listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Url:
    """Its parts, unescaped; "" where it has none. `path` does not end with a slash."""

    scheme: str
    endpoints: tuple[Endpoint, ...]
    path: str
    user: str
    password: str = field(repr=False)
    options: Mapping[str, str] = field(repr=False)

    @property
    def address(self) -> str:
        """For people: without user, password and options."""
        return f"{self.scheme}://{','.join(map(str, self.endpoints))}{self.path}"


def read_url(url: str, *, port: int, example: str, options: Collection[str] = ()) -> Url:
    """The parts of *url*.

    Args:
        url: What the user gave.
        port: That of a host which names none.
        example: A good URL, for errors.
        options: The names that may stand behind the `?`.

    Raises:
        TypeError, ValueError: It is no such URL.
    """
    if not isinstance(url, str):
        raise TypeError(f"url must be a str such as {example}; got a {type(url).__name__}")
    allowed = (
        f"url must look like {example}, with ports from 1 to {_PORT_MAX}; in user and password "
        "write special characters percent-encoded (%2F for /)"
    )
    if not (parts := _URL.fullmatch(url)):
        raise ValueError(allowed)
    scheme, login, hosts, path, query = parts.groups("")
    endpoints = []
    for host in hosts.split(","):
        found = _ENDPOINT.fullmatch(host)
        if not found or not 0 < int(found[3] or port) <= _PORT_MAX:
            raise ValueError(allowed)
        endpoints.append(Endpoint(found[1] or found[2], int(found[3] or port)))
    user, _, password = map(unquote, login.partition(":"))
    if password and not user:
        raise ValueError(f"a password needs a user: {allowed}")
    pairs = (pair.partition("=") for pair in query.split("&") if pair)
    given = {name: unquote(value) for name, _, value in pairs}
    if not all(name in options and value for name, value in given.items()):
        known = ", ".join(f"{name}=..." for name in options) or "none"
        raise ValueError(f"url has an option that is unknown or empty; {scheme}:// takes {known}")
    return Url(scheme, tuple(endpoints), unquote(path).rstrip("/"), user, password, given)
