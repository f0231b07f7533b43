"""In `postgresql://SECRET@host`, the user name may be a password, so no error shows it."""

import asyncio
import logging
import struct
import traceback
from contextlib import asynccontextmanager
from urllib.parse import quote

import pytest

from aiodlock import LockClient, LockError, PermissionDeniedError
from tests.support.polling import HANG_TIMEOUT_S

pytestmark = pytest.mark.realtime

SECRETS = {
    "plain": "hunter2",
    "punctuation": '+hunter2/"(\\=',
    "truncated by the server": "hunter2" + "0123456789" * 6,
    "truncated inside a character": "hunter2a" + "é" * 30,
}
WRONG_PASSWORD = 'C28P01\0Mpassword authentication failed for user "{}"'
REFUSALS = {
    "wrong password": WRONG_PASSWORD,
    "pg_hba.conf": 'C28000\0Mno pg_hba.conf entry for user "{0}", database "{0}"',
    "another language": "C28P01\0MPasswort-Authentifizierung für Benutzer »{}« fehlgeschlagen",
    "detail and hint": "C28000\0Mrejected\0Dthere is no {0}\0Hcreate {0}",
    "PgBouncer": "C08P01\0Mno such database: {}",
    "another pooler": "CXX000\0Muser {} not found",
}


@asynccontextmanager
async def refusing_server(refusal):
    """Provide the address of a server that puts the user's name into `refusal`."""

    async def refuse(reader, writer):
        (length,) = struct.unpack("!i", await reader.readexactly(4))
        words = (await reader.readexactly(length - 4)).split(b"\0")
        user = words[words.index(b"user") + 1][:63].decode(errors="ignore")
        fields = f"SFATAL\0{refusal.format(user)}\0\0".encode()
        writer.write(b"E" + struct.pack("!i", len(fields) + 4) + fields)
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def fail_to_log_in(url, **options):
    async with LockClient.from_url(url, **options) as locks:
        with pytest.raises(LockError) as failure:
            await locks.lock("a").inspect()
    return failure.value


def describe_chain(error):
    """Return all that an error tracker could read from `error` and the errors that led to it."""
    if error is None:
        return ""
    text = "".join(traceback.format_exception(error)) + repr(error) + repr(vars(error))
    return text + describe_chain(error.__cause__) + describe_chain(error.__context__)


@pytest.mark.parametrize("refusal", REFUSALS)
async def test_refusal_does_not_show_a_lone_user_name(refusal, caplog):
    caplog.set_level(logging.DEBUG, "aiodlock")
    async with refusing_server(REFUSALS[refusal]) as address:
        url = f"postgresql://{SECRETS['plain']}@{address}?sslmode=disable"
        error = await fail_to_log_in(url, request_timeout=1)
    assert SECRETS["plain"] not in describe_chain(error) + caplog.text


@pytest.mark.parametrize("secret", SECRETS)
async def test_whole_name_is_masked_and_the_error_says_why(secret):
    async with refusing_server(WRONG_PASSWORD) as address:
        url = f"postgresql://{quote(SECRETS[secret], safe='')}@{address}?sslmode=disable"
        error = await fail_to_log_in(url, request_timeout=HANG_TIMEOUT_S)
    assert isinstance(error, PermissionDeniedError)
    assert 'for user "***" (the user name is hidden' in str(error)


@pytest.mark.parametrize(
    ("url", "options"),
    [
        ("postgresql://app:secret@{}?sslmode=disable", {}),
        ("postgresql://app@{}?sslmode=disable&password=secret", {}),
        ("postgresql://app@{}?sslmode=disable", {"password": lambda: "secret"}),
        ("postgresql://{}?sslmode=disable&user=app", {}),
    ],
    ids=["password", "password parameter", "password option", "user parameter"],
)
async def test_name_that_cannot_be_the_password_is_shown(url, options):
    async with refusing_server(WRONG_PASSWORD) as address:
        error = await fail_to_log_in(url.format(address), request_timeout=HANG_TIMEOUT_S, **options)
    assert 'for user "app"' in str(error)
    assert "hidden" not in str(error)


async def test_error_after_a_successful_login_is_unchanged():
    async with refusing_server('C3D000\0Mdatabase "{}" does not exist') as address:
        url = f"postgresql://app@{address}?sslmode=disable"
        error = await fail_to_log_in(url, request_timeout=HANG_TIMEOUT_S)
    assert 'database "app" does not exist' in str(error)
