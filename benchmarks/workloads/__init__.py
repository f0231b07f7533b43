"""The kinds of work that a client is given."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from .._orders import Order
from .._stage import Stage
from ..adapters import Client
from .contended import compete
from .held_leases import hold, names, traced
from .idle_waiters import queue, wait
from .node_failure import trouble
from .uncontended import cycles

WORKS: Final[dict[str, Callable[[Client, Order, Stage], Awaitable[dict[str, Any]]]]] = {
    "cycles": cycles,
    "compete": compete,
    "trouble": trouble,
    "wait": wait,
    "queue": queue,
    "hold": hold,
    "names": names,
    "traced": traced,
}
