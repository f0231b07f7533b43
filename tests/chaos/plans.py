"""Chaos plans, which pair a server topology with fault types."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from tests.chaos import faults
from tests.chaos.faults import LONG_FAULT_S, SHORT_FAULT_S, FaultType
from tests.support.proxy import ChaosProxy, FaultRule


@dataclass(frozen=True)
class ChaosPlan:
    """A server topology and the faults to inject into it.

    Attributes:
        topology: "server" is a single server, which every second client reaches through a proxy.
        server_args: Command-line arguments for the single server.
    """

    name: str
    fault_types: tuple[FaultType, ...]
    topology: Literal["server", "sentinel", "cluster"] = "server"
    server_args: tuple[str, ...] = ()


KILL = FaultType("kill a worker", faults.kill_worker)
PAUSE = FaultType(
    "pause a worker beyond ttl", partial(faults.pause_worker, LONG_FAULT_S), needs_loss=True
)
PAUSE_BRIEFLY = FaultType("pause a worker", partial(faults.pause_worker, SHORT_FAULT_S))
SERVER_PAUSE = FaultType(
    "pause the server beyond ttl", partial(faults.pause_server, LONG_FAULT_S), needs_loss=True
)
SERVER_PAUSE_BRIEFLY = FaultType("pause the server", partial(faults.pause_server, SHORT_FAULT_S))
SCRIPT_FLUSH = FaultType("SCRIPT FLUSH", faults.flush_scripts)
CLIENT_KILL = FaultType("CLIENT KILL", faults.kill_connections)
FLUSHALL = FaultType("FLUSHALL", faults.flush_all, may_overlap=True)
DELETE = FaultType("delete keys", faults.delete_keys, may_overlap=True)
EVICT = FaultType("evict keys", faults.evict, may_overlap=True)
RESTART_PERSISTENT = FaultType("restart, AOF always", faults.restart_server)
RESTART_EMPTY = FaultType("restart, empty", faults.restart_server, may_overlap=True)
FAILOVER = FaultType("fail over", faults.fail_over, may_overlap=True)
FAILOVER_UNREPLICATED = FaultType(
    "fail over, unreplicated", faults.fail_over_unreplicated, may_overlap=True
)
MOVE_SLOT = FaultType("move the slot", faults.move_slot)
PROXY_FAULTS: dict[str, Callable[[ChaosProxy, float], FaultRule]] = {
    "lose replies": lambda proxy, _: proxy.drop_replies(2, b"EVALSHA", close=True),
    "delay replies": lambda proxy, seconds: proxy.delay_replies(seconds, b"EVALSHA", n=3),
    "delay requests": lambda proxy, seconds: proxy.delay_requests(seconds, b"EVALSHA", n=3),
    "lose messages": lambda proxy, _: proxy.drop_messages(3),
    "delay messages": lambda proxy, seconds: proxy.delay_messages(seconds, n=3),
}
NETWORK_FAULTS = (
    FaultType("reset connections", faults.reset_connections, needs_holder=False),
    FaultType("half-open subscribers", faults.half_open_subscribers, needs_holder=False),
    FaultType("black hole", faults.black_hole),
    *(
        FaultType(name, partial(faults.inject_proxy_fault, start_fault), needs_holder=False)
        for name, start_fault in PROXY_FAULTS.items()
    ),
)
# The single-server faults that must never lead to two holders.
SAFE_FAULTS = (
    KILL,
    PAUSE,
    PAUSE_BRIEFLY,
    SERVER_PAUSE,
    SERVER_PAUSE_BRIEFLY,
    SCRIPT_FLUSH,
    CLIENT_KILL,
    RESTART_PERSISTENT,
    *NETWORK_FAULTS,
)
SAFE_FAULTS_WITHOUT_AOF = tuple(fault for fault in SAFE_FAULTS if fault is not RESTART_PERSISTENT)
AOF_ARGS = ("--appendonly", "yes", "--appendfsync", "always")

PLANS = {
    plan.name: plan
    for plan in (
        ChaosPlan("calm", ()),
        ChaosPlan("kill", (KILL,)),
        ChaosPlan("pause", (PAUSE, PAUSE_BRIEFLY)),
        ChaosPlan("links", NETWORK_FAULTS),
        ChaosPlan("server", (SERVER_PAUSE, SERVER_PAUSE_BRIEFLY, SCRIPT_FLUSH, CLIENT_KILL)),
        ChaosPlan("restart-kept", (RESTART_PERSISTENT,), server_args=AOF_ARGS),
        ChaosPlan("forget", (FLUSHALL, DELETE, EVICT, RESTART_EMPTY)),
        ChaosPlan("failover", (FAILOVER, FAILOVER_UNREPLICATED), "sentinel"),
        ChaosPlan("move", (MOVE_SLOT,), "cluster"),
        ChaosPlan("kept", SAFE_FAULTS, server_args=AOF_ARGS),
        ChaosPlan("all", (*SAFE_FAULTS_WITHOUT_AOF, FLUSHALL, DELETE, EVICT, RESTART_EMPTY)),
    )
}
