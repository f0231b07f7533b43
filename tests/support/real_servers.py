"""Tells which tests can use a real server, and stops the others from using one.

`pytest --real-server-only` leaves the others out, for a run that changes only the server. A test is
left out only if every normal run proves that it needs no server (see `forbid_real_servers`).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

# These fixtures outlive a test, but hold no server.
_SHARED_FIXTURES_WITHOUT_SERVER: Final = {
    "_asyncio_loop_factory",
    "event_loop_policy",
    "log_memory_warning",
    "pytestconfig",
    "tmp_path_factory",
}
# Starting a server fails with an error that shows this path, even in a subprocess.
_NO_SERVER: Final = "/this test runs on the virtual clock, so mark it realtime to start a server"


def list_shared_fixtures(item: pytest.Function) -> list[str]:
    """Return the fixtures of a test that may hold a server from an earlier test."""
    definitions: dict[str, Any] = {
        name: candidates[-1] for name, candidates in item._fixtureinfo.name2fixturedefs.items()
    }
    definitions |= item._request._fixture_defs  # Once the test runs, also from `getfixturevalue`.
    shared = {name for name, definition in definitions.items() if definition.scope != "function"}
    return sorted(shared - _SHARED_FIXTURES_WITHOUT_SERVER)


@contextmanager
def forbid_real_servers(item: pytest.Function) -> Iterator[None]:
    """Fail a test if it starts a server, or asks for a fixture that may have started one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AIODLOCK_SERVER", _NO_SERVER)
        yield
    shared = list_shared_fixtures(item)
    assert not shared, f"{shared} may hold a server. Name them as parameters of the test."
