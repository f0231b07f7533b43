"""`--real-server-only` must not be able to leave out a test that uses a real server."""

import pytest

from aiodlock.testing import lock_server
from tests.conftest import _USES_NO_SERVER
from tests.support.real_servers import forbid_real_servers


@pytest.fixture(scope="module")
def shared_resource() -> None:
    """Stands for a server that several tests share."""


async def test_virtual_test_is_left_out_and_cannot_start_a_server(request):
    assert request.node.stash[_USES_NO_SERVER]
    with pytest.raises(RuntimeError, match="mark it realtime"), lock_server():
        pass


def test_shared_fixture_that_is_requested_late_fails_the_test(request):
    with pytest.raises(AssertionError, match="shared_resource"), forbid_real_servers(request.node):
        request.getfixturevalue("shared_resource")


async def test_virtual_test_with_a_shared_fixture_is_kept(request, shared_resource):
    assert not request.node.stash[_USES_NO_SERVER]


@pytest.mark.realtime
async def test_realtime_test_is_kept(request):
    assert not request.node.stash[_USES_NO_SERVER]


def test_synchronous_test_is_kept(request):
    assert not request.node.stash[_USES_NO_SERVER]
