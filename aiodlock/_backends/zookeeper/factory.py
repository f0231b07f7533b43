"""From `zookeeper://user:password@a:2181,b:2181/path` to a store."""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping
from typing import Final

from ..._core.backend import Opener, QueueStore
from ..urls import Url, read_url
from .backend import ZooKeeperStore

_EXAMPLE: Final = "zookeeper://user:password@a:2181,b:2181,c:2181/path"
# What ZooKeeper's `PathUtils.validatePath` takes.
_PATH: Final = re.compile(r"(/(?!\.\.?(/|$))[ -.0-~\xa0-\ud7ff\uf900-\uffef]+)*")
_ENDS: Final = "on ZooKeeper a lock ends with its process"


class ZooKeeper(Opener):
    """The servers of one ensemble."""

    lacks: Mapping[str, str] = {
        "reader": "ZooKeeper has no readers here; use lock(), or Redis",
        "writer": "ZooKeeper has no writers and readers here; use lock(), or Redis",
        "semaphore": "ZooKeeper has no semaphores here; use lock(), or Redis",
        "once": "once() keeps no results on ZooKeeper; use lock(), or Redis",
        "ticket": f"{_ENDS}, so no lease can be handed over or adopted; use Redis",
        "hold_at_least": f"{_ENDS}, so hold_at_least cannot be kept; leave it out, or use Redis",
        "every": f"{_ENDS}, so run(every=...) cannot be kept; loop in the work, or use Redis",
    }

    def __init__(self, url: Url) -> None:
        self._url = url
        self._tls = ssl.create_default_context() if url.scheme == "zookeepers" else None

    @property
    def address(self) -> str:
        return self._url.address

    def open(self, *, prefix: str, client_id: str, request_timeout: float) -> QueueStore:
        return ZooKeeperStore(self._url, self._tls, prefix=prefix, request_timeout=request_timeout)


def of_url(url: str) -> ZooKeeper:
    """Nothing is connected yet."""
    parts = read_url(url, port=2181, example=_EXAMPLE)
    if not _PATH.fullmatch(parts.path):
        raise ValueError(
            "the path of a ZooKeeper URL must look like /apps/locks: no part of it is empty, "
            "'.' or '..', and it has no control character or emoji"
        )
    return ZooKeeper(parts)
