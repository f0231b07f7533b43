"""From `zookeeper://user:password@a:2181,b:2181/path` to a store."""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping
from typing import Final

from ..._core.backend import BackendFactory, SupportsQueue
from ..urls import ParsedUrl, parse_url
from .backend import ZooKeeperBackend

_EXAMPLE_URL: Final = "zookeeper://user:password@a:2181,b:2181,c:2181/path"
# What ZooKeeper's `PathUtils.validatePath` takes.
_PATH_PATTERN: Final = re.compile(r"(/(?!\.\.?(/|$))[ -.0-~\xa0-\ud7ff\uf900-\uffef]+)*")
_EPHEMERAL_REASON: Final = "on ZooKeeper a lock ends with its process"


class ZooKeeperFactory(BackendFactory):
    """The servers of one ensemble."""

    unsupported: Mapping[str, str] = {
        "reader": "ZooKeeper has no readers here; use lock(), or Redis",
        "writer": "ZooKeeper has no writers and readers here; use lock(), or Redis",
        "semaphore": "ZooKeeper has no semaphores here; use lock(), or Redis",
        "once": "once() keeps no results on ZooKeeper; use lock(), or Redis",
        "ticket": f"{_EPHEMERAL_REASON}, so no lease can be handed over or adopted; use Redis",
        "hold_at_least": f"{_EPHEMERAL_REASON}, so hold_at_least cannot be kept; leave it out, or use Redis",
        "every": f"{_EPHEMERAL_REASON}, so run(every=...) cannot be kept; loop in the work, or use Redis",
    }

    def __init__(self, url: ParsedUrl) -> None:
        self._url = url
        self._tls = ssl.create_default_context() if url.scheme == "zookeepers" else None

    @property
    def address(self) -> str:
        return self._url.address

    def create_backend(
        self, *, prefix: str, client_id: str, request_timeout: float
    ) -> SupportsQueue:
        return ZooKeeperBackend(
            self._url, self._tls, prefix=prefix, request_timeout=request_timeout
        )


def from_url(url: str) -> ZooKeeperFactory:
    """Nothing is connected yet."""
    parsed = parse_url(url, default_port=2181, example=_EXAMPLE_URL)
    if not _PATH_PATTERN.fullmatch(parsed.path):
        raise ValueError(
            "the path of a ZooKeeper URL must look like /apps/locks: no part of it is empty, "
            "'.' or '..', and it has no control character or emoji"
        )
    return ZooKeeperFactory(parsed)
