"""A server that lacks a login command quotes the command's arguments, including the password."""

import traceback

import pytest

from aiodlock import LockClient, PermissionDeniedError
from aiodlock.testing import lock_server
from tests.support.polling import HANG_TIMEOUT_S

pytestmark = pytest.mark.realtime

SECRET = "hunter2"


@pytest.mark.parametrize("login", [f":{SECRET}", SECRET], ids=["password", "lone user name"])
@pytest.mark.parametrize(("command", "protocol"), [("AUTH", 2), ("HELLO", 3)])
async def test_traceback_does_not_show_the_arguments_of_a_login(command, protocol, login):
    async with lock_server("--rename-command", command, "") as server:
        url = f"redis://{login}@127.0.0.1:{server.port}?protocol={protocol}"
        async with LockClient.from_url(url, request_timeout=HANG_TIMEOUT_S) as locks:
            with pytest.raises(PermissionDeniedError) as raised:
                await locks.lock("a").try_acquire()
    assert SECRET not in "".join(traceback.format_exception(raised.value))
