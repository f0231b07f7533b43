"""What the tests need of redis-py and anyio that the oldest ones we allow do not have."""

from __future__ import annotations

import inspect
from importlib.metadata import version
from typing import Any, Final

import pytest
import redis
from redis.asyncio import Redis

from tests.support.internals import NAMELESS

REDIS_PY: Final = int(redis.__version__.split(".")[0])
# redis-py 8.1, once its provider of credentials has failed.
GOES_ON_WITHOUT_A_LOGIN: Final = redis.__version__.startswith("8.1.")
_OPTIONS: Final = inspect.signature(Redis).parameters

ANYIO: Final = tuple(map(int, version("anyio").split(".")[:2]))
ON_CLUSTERS: Final = pytest.mark.skipif(REDIS_PY < 8, reason="locks on a cluster need redis-py 8")


SINCE_8: Final = pytest.mark.skipif(REDIS_PY < 8, reason="it looks at ways of redis-py 8")


def _without_notifications() -> dict[str, Any]:
    if "maint_notifications_config" not in _OPTIONS:
        return {}
    from redis.maint_notifications import MaintNotificationsConfig

    return {"maint_notifications_config": MaintNotificationsConfig(enabled=False)}


BARE: Final[dict[str, Any]] = NAMELESS | _without_notifications()
"""Options of a client that asks for nothing when it connects, but for HELLO."""
