"""Parse URLs with several hosts, such as `scheme://user:password@a:1,b:2/path?x=y`.

Error messages include no part of the URL except its scheme, because any other part could leak the
password. If the password contains special characters that were not percent-encoded, pieces of it
can be parsed as the host, path or query.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

_URL_PATTERN: Final = re.compile(r"(\w+)://(?:([^/?#]*)@)?([^/?#@]+)(/[^?#@]*)?(?:\?([^#@]*))?")
_ENDPOINT_PATTERN: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]+)\]|((?:[\w-]{1,63}\.)*[\w-]{1,63}\.?))(?::([0-9]{1,5}))?", re.ASCII
)
_MAX_PORT: Final = 65535
UNREADABLE_URL: Final = "an unreadable URL"


class Endpoint(NamedTuple):
    """The host and port of one server."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class ParsedUrl:
    """The decoded parts of a URL. Missing parts are empty, and `path` has no trailing slash."""

    scheme: str
    endpoints: tuple[Endpoint, ...]
    path: str
    user: str
    password: str = field(repr=False)
    options: Mapping[str, str] = field(repr=False)

    @property
    def address(self) -> str:
        """The URL without credentials and options, for display."""
        return f"{self.scheme}://{','.join(map(str, self.endpoints))}{self.path}"


def parse_url(
    url: str, *, default_port: int, example: str, allowed_options: Collection[str] = ()
) -> ParsedUrl:
    """Split `url` into its parts.

    Args:
        url: The URL that the user supplied.
        default_port: The port for hosts that do not specify one.
        example: A valid URL to show in error messages.
        allowed_options: The names of the accepted query parameters.

    Raises:
        TypeError, ValueError: The URL is invalid.
    """
    if not isinstance(url, str):
        raise TypeError(f"The URL must be a str such as {example}; got {type(url).__name__}")
    usage = (
        f"The URL must look like {example}. Ports must be between 1 and {_MAX_PORT}. Special "
        "characters in the user name and password must be percent-encoded, such as %2F for '/'."
    )
    if not (parts := _URL_PATTERN.fullmatch(url)):
        raise ValueError(usage)
    scheme, userinfo, hosts, path, query = parts.groups("")
    endpoints = []
    for host in hosts.split(","):
        endpoint_match = _ENDPOINT_PATTERN.fullmatch(host)
        if not endpoint_match or not 0 < int(endpoint_match[3] or default_port) <= _MAX_PORT:
            raise ValueError(usage)
        endpoints.append(
            Endpoint(endpoint_match[1] or endpoint_match[2], int(endpoint_match[3] or default_port))
        )
    user, _, password = map(unquote, userinfo.partition(":"))
    if password and not user:
        raise ValueError(f"The URL has a password but no user name. {usage}")
    pairs = (pair.partition("=") for pair in query.split("&") if pair)
    parsed_options = {name: unquote(value) for name, _, value in pairs}
    if not all(name in allowed_options and value for name, value in parsed_options.items()):
        supported = ", ".join(f"{name}=..." for name in allowed_options) or "none"
        raise ValueError(
            "The URL has an unknown or empty query parameter. "
            f"Parameters supported in {scheme}:// URLs: {supported}"
        )
    return ParsedUrl(
        scheme, tuple(endpoints), unquote(path).rstrip("/"), user, password, parsed_options
    )


def redact_redis_url(url: str) -> str:
    """Return a Redis URL without its credentials and options."""
    try:
        parts = urlsplit(url)
        port_suffix = f":{parts.port}" if parts.port is not None else ""
    # Do not show the URL. Parsing may have failed on an unescaped character in the password.
    except ValueError:
        return UNREADABLE_URL
    path = parts.path.rpartition("@")[2]
    if parts.scheme == "unix":
        return f"unix://{path}"
    database = path if re.fullmatch(r"/\d+", path) else ""
    return f"{parts.scheme}://{parts.hostname or 'localhost'}{port_suffix}{database}"
