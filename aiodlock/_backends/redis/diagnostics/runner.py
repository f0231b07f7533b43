"""Diagnose one server or the nodes of a quorum."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from ...._core.backend import Diagnosis
from ...diagnostics import DiagnosticsConfig
from ..inspection import RedisServer
from .checks import run_checks
from .collect import collect_facts
from .quorum_checks import has_reachable_majority, run_quorum_checks


async def diagnose(
    servers: Sequence[RedisServer], *, ttl: float, prefix: str, request_timeout: float
) -> Diagnosis:
    """Check all servers concurrently, and return the findings.

    This takes at most `PROBE_TIMEOUT_S` plus `request_timeout` seconds.

    The checks open their own connections, so that they can report why a login fails.

    Raises:
        ValueError: The lock client was created from a redis-py client instead of a URL.
    """
    urls = [server.url for server in servers if server.url is not None]
    if len(urls) < len(servers):
        raise ValueError("Diagnostics require a LockClient that was created from a URL")
    config = DiagnosticsConfig(ttl, prefix, request_timeout)
    nodes = await asyncio.gather(*(collect_facts(url, config) for url in urls))
    is_quorum = len(nodes) > 1
    observations = [
        observation
        for node in nodes
        for observation in run_checks(node, config, is_quorum_node=is_quorum)
    ]
    if is_quorum:
        observations += run_quorum_checks(nodes)
    return Diagnosis(observations, has_reachable_majority(nodes), includes_latency=True)
