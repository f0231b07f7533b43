"""Helpers for tests that run against both redis-py's lock and the drop-in replacement."""

from __future__ import annotations

import inspect

import pytest
from redis.asyncio.lock import Lock as RedisPyLock

from aiodlock.redispy import Lock as OurLock

NAME = "reports:daily"


def lock_classes_supporting(method: str, argument: str) -> pytest.MarkDecorator:
    """Parametrize over both lock classes, skipping redis-py's if `method` lacks `argument`."""
    has_argument = argument in inspect.signature(getattr(RedisPyLock, method)).parameters
    reason = f"Lock.{method} of this redis-py has no argument {argument}"
    upstream = pytest.param(RedisPyLock, marks=pytest.mark.skipif(not has_argument, reason=reason))
    return pytest.mark.parametrize("lock_class", [upstream, OurLock], ids=["redis-py", "drop-in"])
