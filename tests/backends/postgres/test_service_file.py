"""The client uses no weaker TLS mode than the service file asks for."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import traceback
from pathlib import Path

import asyncpg
import pytest
import trustme

from aiodlock import LockClient, sync
from aiodlock._backends.postgres.connection import PostgresDatabase
from aiodlock._backends.postgres.url import parse_postgres_url

SERVICES = """
[strict]
sslmode=verify-full
sslrootcert={ca}
[binding]
channel_binding=require
sslrootcert={ca}
[system]
sslrootcert=system
[indented]
dbname=shop
  sslmode=verify-full
[gss]
gssencmode=require
[misspelled]
sslmode=verify
[local]
sslmode=disable
[plain]
password=100%
"""
TLS_REQUEST = b"\x04\xd2\x16/"


@pytest.fixture(autouse=True)
def authority(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> trustme.CA:
    """Write the service file, and return the certificate authority that it trusts."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca")
    (tmp_path / "services").write_text(SERVICES.format(ca=tmp_path / "ca"))
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    return authority


async def is_login_sent(certificate: trustme.LeafCert | None, query: str) -> bool:
    """Return whether the client starts a login on a server that has `certificate`, or no TLS."""
    logins = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            if (await reader.readexactly(8)).endswith(TLS_REQUEST):
                writer.write(b"S" if certificate else b"N")
                if certificate:
                    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
                    certificate.configure_cert(context)
                    await writer.start_tls(context)
            logins.append(await reader.readexactly(1))

    async with (
        asyncio.TaskGroup() as group,
        await asyncio.start_server(
            lambda *streams: group.create_task(serve(*streams)), "127.0.0.1"
        ) as server,
    ):
        host = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(ConnectionError):
            await PostgresDatabase(f"postgresql://app@{host},{host}/shop?{query}").connect()
    return bool(logins)


@pytest.mark.realtime
@pytest.mark.skipif(asyncpg.__version__.startswith("0.30."), reason="needs asyncpg 0.31")
@pytest.mark.parametrize(
    ("query", "environment"),
    [
        ("service=strict", {}),
        ("service=strict&ssl_min_protocol_version=TLSv1.2", {}),
        ("service=strict&sslpassword=x", {}),
        ("service=strict&channel_binding=require", {"PGSSLMODE": "prefer"}),
        ("service=strict", {"PGSSLMODE": "prefer"}),
        ("service=strict", {"PGSSLROOTCERT": "system"}),
        ("service=binding", {"PGCHANNELBINDING": "disable"}),
    ],
)
async def test_server_is_verified(
    authority: trustme.CA, monkeypatch: pytest.MonkeyPatch, query: str, environment: dict[str, str]
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert not await is_login_sent(None, query)
    assert not await is_login_sent(authority.issue_cert("other.example"), query)
    assert await is_login_sent(authority.issue_cert("127.0.0.1"), query)


@pytest.mark.parametrize(
    ("query", "environment", "expected"),
    [
        ("service=system", {}, "verify-full"),
        ("service=indented", {}, "verify-full"),
        ("service=plain", {}, None),
        ("service=plain&sslpassword=x", {}, "require"),
        ("service=plain&sslpassword=x", {"PGSSLMODE": "verify-ca"}, "verify-ca"),
        ("service=plain", {"PGSERVICE": "strict"}, None),
        ("service=strict&sslmode=require", {}, "require"),
        ("service=missing&ssl=require", {}, "require"),
        ("sslmode=require", {"PGSERVICE": "strict"}, "require"),
        ("", {"PGSERVICE": "plain"}, None),
        ("", {"PGSERVICE": "local", "PGSSLMODE": "verify-ca"}, "verify-ca"),
    ],
)
def test_mode_comes_from_the_url_then_the_service_then_the_environment(
    monkeypatch: pytest.MonkeyPatch, query: str, environment: dict[str, str], expected: str | None
) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert parse_postgres_url(f"postgresql://h?{query}").options.get("sslmode") == expected


@pytest.mark.parametrize("client", [LockClient, sync.LockClient], ids=["async", "blocking"])
@pytest.mark.parametrize(
    ("query", "variable", "message"),
    [
        ("service=missing", "", "service that the URL names could not be read"),
        ("service=gss", "", r"\(set by the service file\) must be disable or prefer"),
        ("service=misspelled", "", r"\(set by the service file\) must be .* verify-full"),
        ("", "missing", "service that PGSERVICE names could not be read"),
        ("", "strict", "unset PGSERVICE"),
    ],
)
def test_service_that_cannot_be_applied_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
    client: type[LockClient | sync.LockClient],
    query: str,
    variable: str,
    message: str,
) -> None:
    monkeypatch.setenv("PGSERVICE", variable)
    with pytest.raises(ValueError, match=message):
        client.from_url(f"postgresql://h?{query}")


def test_invalid_file_is_rejected_without_quoting_it(tmp_path: Path) -> None:
    (tmp_path / "services").write_text("[shop]\npassword s3cret")
    with pytest.raises(ValueError, match="Cannot tell which TLS mode") as raised:
        LockClient.from_url("postgresql://h?service=shop")
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))
