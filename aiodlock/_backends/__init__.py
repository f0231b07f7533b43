"""Where leases live: one folder for each sort of store, imported only when a URL names it."""

from __future__ import annotations

import importlib
from typing import Final

from .._core.backend import Opener

# By the scheme of a URL, the folder whose `opener.of_url` reads it. Every other URL is for Redis.
_FOLDERS: Final[dict[str, str]] = {
    "zookeeper": "zookeeper",
    "zookeepers": "zookeeper",
    "postgres": "postgres",
    "postgresql": "postgres",
    "etcd": "etcd",
    "etcds": "etcd",
}


def opener_of(url: str) -> Opener:
    """What opens the store at *url*.

    Raises:
        TypeError, ValueError: It is not the URL of a store. The words have no part of it.
        RuntimeError: The store needs a package that is not installed.
    """
    opener: Opener = importlib.import_module(f"{__name__}.{_folder(url)}.factory").of_url(url)
    return opener


def is_redis(url: str) -> bool:
    """Whether no other store has the scheme of *url*."""
    return _folder(url) == "redis"


def _folder(url: object) -> str:
    # SQLAlchemy writes a driver behind the scheme: `postgresql+asyncpg://`.
    scheme = str(url).partition("://")[0].partition("+")[0]
    return _FOLDERS.get(scheme, "redis")
