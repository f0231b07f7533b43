"""What `aiodlock doctor` says of ZooKeeper; the kinds are in diagnostics.toml."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

from ..._core.backend import NoAnswer
from ..resolver import Address, FixedAddress, probe_servers
from .connection import Session
from .protocol import Forbidden, Reply

_PROBE_S: Final = 2.0


async def findings(session: Session, config: Reply | None) -> list[tuple[str, str]]:
    """*session* is that of a lock; *config* lists the servers, if we may read it."""
    seen = [("server", f"ZooKeeper; a dead holder keeps its name {session.timeout_ms / 1000:g} s")]
    troubles = await probe_servers(session.url.endpoints, partial(_probe, session), _PROBE_S)
    seen += [("zookeeper-server-down", str(trouble)) for trouble in troubles if trouble]
    if config is None:
        seen.append(("could-not-see", "how many servers there are (/zookeeper/config)"))
    else:
        voters = config.text().count(":participant") or 1
        kind = "failover" if voters >= 3 else "zookeeper-few-servers"
        seen.append((kind, f"servers that vote: {voters}"))
    if not session.url.user:
        seen.append(("zookeeper-no-user", "the URL has no user"))
    return seen


async def _probe(like: Session, server: Address) -> None:
    """Raise `NoAnswer` unless *server* grants a session."""
    async with contextlib.aclosing(Session(like.url, like.tls, 10, _PROBE_S)) as session:
        session.servers = FixedAddress(server)
        try:
            await session.connection()
        except Forbidden as error:
            raise NoAnswer(f"{server}: {error}") from error
