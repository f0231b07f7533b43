"""Host names that resolve to addresses chosen by the test."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest


def fake_dns(monkeypatch: pytest.MonkeyPatch, hosts: dict[str, list[str]]) -> dict[str, list[str]]:
    """Resolve names from *hosts* on the running loop. Returns *hosts*, which the test may edit."""

    async def getaddrinfo(host: str, port: int, **options: Any) -> list[Any]:
        if host not in hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM)[0] for ip in hosts[host]]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    return hosts
