"""ZooKeeper checks for `aiodlock doctor`. The findings are described in `diagnostics.toml`."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

from ..._core.errors import TransientError
from ..resolver import ServerAddress, SingleAddressRotation, probe_servers
from .connection import ZooKeeperSession
from .protocol import ReplyReader, RequestDeniedError

_PROBE_TIMEOUT_S: Final = 2.0


async def diagnose(session: ZooKeeperSession, config: ReplyReader | None) -> list[tuple[str, str]]:
    """Check the ensemble, and return `(finding ID, text)` pairs.

    Args:
        session: A connected session. Its timeout is included in the findings.
        config: The contents of /zookeeper/config, or None if access was denied.
    """
    findings = [("server", f"ZooKeeper; session timeout {session.timeout_ms / 1000:g} s")]
    errors = await probe_servers(
        session.url.endpoints,
        partial(_probe_server, session),
        _PROBE_TIMEOUT_S + (session.url.connect_timeout or 0),
    )
    findings += [("zookeeper-server-down", str(error)) for error in errors if error]
    if config is None:
        findings.append(("check-skipped", "ensemble size (cannot read /zookeeper/config)"))
    else:
        voters = config.read_string().count(":participant") or 1
        finding_id = "failover" if voters >= 3 else "zookeeper-few-servers"
        findings.append((finding_id, f"voting servers: {voters}"))
    if not session.url.has_login:
        findings.append(("zookeeper-no-user", "the URL has no user"))
    return findings


async def _probe_server(template: ZooKeeperSession, server: ServerAddress) -> None:
    """Raise `TransientError` unless `server` accepts a session."""
    async with contextlib.aclosing(
        ZooKeeperSession(template.url, template.tls, 10, _PROBE_TIMEOUT_S)
    ) as session:
        session.servers = SingleAddressRotation(server)
        try:
            await session.ensure_connected()
        except RequestDeniedError as error:
            raise TransientError(f"{server}: {error}") from error
