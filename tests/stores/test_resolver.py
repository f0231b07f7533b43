"""Resolving host names, and rotating over their addresses."""

from __future__ import annotations

import pytest

from tests.dns import fake_dns
from tests.private import AddressRotation, Endpoint, resolve


async def test_resolve_returns_each_address_once(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_dns(monkeypatch, {"db": ["::1", "10.0.0.1", "::1"]})
    assert [str(a) for a in await resolve(Endpoint("db", 7))] == ["db:7 (::1)", "db:7 (10.0.0.1)"]
    assert [str(a) for a in await resolve(Endpoint("::2", 7))] == ["[::2]:7"]
    with pytest.raises(OSError, match="not known"):
        await resolve(Endpoint("other", 7))


async def test_rotation_follows_dns_and_keeps_failed_addresses_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosts = fake_dns(monkeypatch, {"db": ["::1", "::2", "::3"]})
    rotation = AddressRotation([Endpoint("db", 7), Endpoint("::9", 7)])

    async def fail_next() -> str:
        address = await rotation.refresh()
        rotation.skip(address)
        rotation.skip(address)  # Concurrent requests report the same failure.
        return address.ip

    assert await fail_next() == "::1"
    hosts["db"] = ["::1", "::4", "::2"]
    assert [await fail_next() for _ in range(5)] == ["::2", "::4", "::9", "::1", "::2"]
