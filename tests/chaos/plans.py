"""The plans: which servers there are, which faults strike them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from tests.chaos import faults
from tests.chaos.faults import LONG_S, SHORT_S, Kind
from tests.support.proxy import ChaosProxy, Fault


@dataclass(frozen=True)
class Plan:
    """One set-up with the faults that strike it.

    Attributes:
        where: "server" is one, with a proxy before it for every second client.
        server_args: Of that one.
    """

    name: str
    kinds: tuple[Kind, ...]
    where: Literal["server", "sentinel", "cluster"] = "server"
    server_args: tuple[str, ...] = ()


KILL = Kind("kill a worker", faults.kill_worker)
PAUSE = Kind("pause a worker beyond ttl", partial(faults.pause_worker, LONG_S), needs_loss=True)
PAUSE_BRIEFLY = Kind("pause a worker", partial(faults.pause_worker, SHORT_S))
SERVER_PAUSE = Kind(
    "pause the server beyond ttl", partial(faults.pause_server, LONG_S), needs_loss=True
)
SERVER_PAUSE_BRIEFLY = Kind("pause the server", partial(faults.pause_server, SHORT_S))
SCRIPTS = Kind("SCRIPT FLUSH", faults.flush_scripts)
CLIENT_KILL = Kind("CLIENT KILL", faults.kill_connections)
FLUSHALL = Kind("FLUSHALL", faults.flush_all, may_overlap=True)
DELETE = Kind("delete keys", faults.delete_keys, may_overlap=True)
EVICT = Kind("evict keys", faults.evict, may_overlap=True)
RESTART_KEPT = Kind("restart, AOF always", faults.restart_server)
RESTART_EMPTY = Kind("restart, empty", faults.restart_server, may_overlap=True)
FAILOVER = Kind("fail over", faults.fail_over, may_overlap=True)
FAILOVER_UNCOPIED = Kind("fail over, not copied", faults.fail_over_without_copy, may_overlap=True)
MOVE = Kind("move the slot", faults.move_slot)
DISTURBED: dict[str, Callable[[ChaosProxy, float], Fault]] = {
    "lose replies": lambda way, _: way.drop_replies(2, b"EVALSHA", close=True),
    "delay replies": lambda way, seconds: way.delay_replies(seconds, b"EVALSHA", n=3),
    "delay requests": lambda way, seconds: way.delay_requests(seconds, b"EVALSHA", n=3),
    "lose messages": lambda way, _: way.drop_messages(3),
    "delay messages": lambda way, seconds: way.delay_messages(seconds, n=3),
}
LINKS = (
    Kind("reset connections", faults.reset_links, needs_holder=False),
    Kind("half-open inboxes", faults.half_open_inboxes, needs_holder=False),
    Kind("black hole", faults.black_hole),
    *(
        Kind(name, partial(faults.disturb, begin), needs_holder=False)
        for name, begin in DISTURBED.items()
    ),
)
# Everything on one server after which no two may hold.
KEPT = (
    *(KILL, PAUSE, PAUSE_BRIEFLY),
    *(SERVER_PAUSE, SERVER_PAUSE_BRIEFLY, SCRIPTS, CLIENT_KILL, RESTART_KEPT),
    *LINKS,
)
NO_DISK = tuple(kind for kind in KEPT if kind is not RESTART_KEPT)
AOF = ("--appendonly", "yes", "--appendfsync", "always")

PLANS = {
    plan.name: plan
    for plan in (
        Plan("calm", ()),
        Plan("kill", (KILL,)),
        Plan("pause", (PAUSE, PAUSE_BRIEFLY)),
        Plan("links", LINKS),
        Plan("server", (SERVER_PAUSE, SERVER_PAUSE_BRIEFLY, SCRIPTS, CLIENT_KILL)),
        Plan("restart-kept", (RESTART_KEPT,), server_args=AOF),
        Plan("forget", (FLUSHALL, DELETE, EVICT, RESTART_EMPTY)),
        Plan("failover", (FAILOVER, FAILOVER_UNCOPIED), "sentinel"),
        Plan("move", (MOVE,), "cluster"),
        Plan("kept", KEPT, server_args=AOF),
        Plan("all", (*NO_DISK, FLUSHALL, DELETE, EVICT, RESTART_EMPTY)),
    )
}
