"""What `aiodlock doctor` has seen of one server, before anybody judges it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

FailureReason = Literal[
    "unreachable",
    "not-redis",
    "certificate",
    "login",
    "resp2-only",
    "busy",
    "loading",
    "connections-full",
]


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far the server's clock is ahead of ours, known to within so much."""

    offset_s: float
    uncertainty_s: float


@dataclass(frozen=True, slots=True)
class SlowCommand:
    """One that the server noted as slow, without its arguments, which are nobody's business."""

    command: str
    seconds: float
    age_s: float


@dataclass(slots=True)
class KeyScanResult:
    """Keys under the prefix, by what is odd about them.

    Attributes:
        key_count: How many were looked at.
        is_complete: Whether that was all of them.
        no_ttl: Keys of locks that never expire.
        wrong_type: Keys of locks that hold something of another type.
        foreign: Locks that another library wrote.
        dead_queues: Queues of a free lock in which nobody is alive.
        unrecognized: Keys under the prefix that are no lock's.
    """

    key_count: int = 0
    is_complete: bool = True
    no_ttl: list[str] = field(default_factory=list)
    wrong_type: list[str] = field(default_factory=list)
    foreign: list[str] = field(default_factory=list)
    dead_queues: list[str] = field(default_factory=list)
    unrecognized: list[str] = field(default_factory=list)


@dataclass(slots=True)
class ServerFacts:
    """What was seen of one server; what is missing was not seen, and `unavailable` says why.

    Attributes:
        address: Where it is, without a password.
        failure: Why it could not be asked, or not to the end, with its own words.
        info: `INFO`, or what `HELLO` told where that is refused.
        config: `CONFIG GET` of what matters to a lock.
        cluster: `CLUSTER INFO`, where it is in a cluster.
        replicas: For each replica its state, with how many seconds it is behind.
        unavailable: By question, why the server did not answer it.
        clock, clock_later: Two readings, with all other questions between them.
        denied: By command, the words in which this user is forbidden what a lock needs.
        failed: By commands that a lock needs, why they fail although they are allowed.
        write_error: Why the server takes no write from anybody, in its words; "": it does.
        message_delays_s: From publishing to hearing, each; None: not tried.
        message_error: Why messages do not come; "": they do.
        latencies_s: Of calls of a script that locks use.
        slow_commands: Out of the server's own log.
        sentinel_count: How many listen to the channel of Sentinels.
        key_scan: Keys under the prefix; None: not seen.
    """

    address: str
    failure: tuple[FailureReason, str] | None = None
    info: dict[str, str] = field(default_factory=dict)
    config: dict[str, str] = field(default_factory=dict)
    cluster: dict[str, str] = field(default_factory=dict)
    replicas: Sequence[ReplicaInfo] = ()
    unavailable: dict[str, str] = field(default_factory=dict)
    clock: ClockOffset | None = None
    clock_later: ClockOffset | None = None
    denied: dict[str, str] | None = None
    failed: dict[str, str] = field(default_factory=dict)
    write_error: str | None = None
    message_delays_s: list[float] | None = None
    message_error: str = ""
    latencies_s: list[float] = field(default_factory=list)
    slow_commands: list[SlowCommand] = field(default_factory=list)
    sentinel_count: int | None = None
    key_scan: KeyScanResult | None = None

    def get_number(self, key: str) -> float | None:
        """The figure that `INFO`, `CONFIG GET` or `CLUSTER INFO` gives for *key*, if seen."""
        for source in (self.info, self.config, self.cluster):
            try:
                return float(source[key])
            except (KeyError, ValueError):
                continue
        return None

    @property
    def is_replica(self) -> bool:
        return self.info.get("role") in ("slave", "replica")

    @property
    def is_clustered(self) -> bool:
        return self.info.get("cluster_enabled") == "1" or self.mode == "cluster"

    @property
    def mode(self) -> str:
        """Standalone, cluster or sentinel; Valkey has a key of its own for it."""
        return self.info.get("redis_mode") or self.info.get("server_mode", "")


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """One that follows the server."""

    address: str
    state: str
    lag_s: float


def parse_info(reply: str) -> dict[str, str]:
    """The `key:value` lines of `INFO` and of `CLUSTER INFO`."""
    pairs = (line.strip().partition(":") for line in reply.splitlines())
    return {key: value for key, colon, value in pairs if colon and not key.startswith("#")}


def parse_replicas(info: dict[str, str]) -> list[ReplicaInfo]:
    """The replicas that `INFO` names, as `slave0:ip=10.0.0.7,port=6379,state=online,lag=1`."""
    replicas = []
    for index in range(int(info.get("connected_slaves", 0))):
        fields = dict(
            part.split("=", 1) for part in info.get(f"slave{index}", "").split(",") if "=" in part
        )
        address = f"{fields.get('ip', '?')}:{fields.get('port', '?')}"
        replicas.append(ReplicaInfo(address, fields.get("state", "?"), float(fields.get("lag", 0))))
    return replicas


def format_server_error(error: BaseException) -> str:
    """The server's words, with the code before them, which redis-py takes away."""
    code = getattr(error, "status_code", None)
    message = str(error) or type(error).__name__
    return f"{code} {message}" if code else message
