"""Where leases live: one folder for each sort of store, imported only when a URL names it."""

from __future__ import annotations

import importlib
from typing import Final

from .._core.backend import BackendFactory

# By the scheme of a URL, the folder whose `opener.of_url` reads it. Every other URL is for Redis.
_BACKEND_PACKAGES: Final[dict[str, str]] = {
    "zookeeper": "zookeeper",
    "zookeepers": "zookeeper",
    "postgres": "postgres",
    "postgresql": "postgres",
    "etcd": "etcd",
    "etcds": "etcd",
}


def create_factory(url: str) -> BackendFactory:
    """What opens the store at *url*.

    Raises:
        TypeError, ValueError: It is not the URL of a store. The words have no part of it.
        RuntimeError: The store needs a package that is not installed.
    """
    factory: BackendFactory = importlib.import_module(
        f"{__name__}.{_get_backend_package(url)}.factory"
    ).from_url(url)
    return factory


def is_redis_url(url: str) -> bool:
    """Whether no other store has the scheme of *url*."""
    return _get_backend_package(url) == "redis"


def _get_backend_package(url: object) -> str:
    # SQLAlchemy writes a driver behind the scheme: `postgresql+asyncpg://`.
    scheme = str(url).partition("://")[0].partition("+")[0]
    return _BACKEND_PACKAGES.get(scheme, "redis")
