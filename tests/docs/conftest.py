"""Fixtures for the tests of the documentation's programs."""

from collections.abc import Iterator

import pytest

from aiodlock.testing import LockServer, postgres_server


@pytest.fixture(scope="module")
def postgres() -> Iterator[LockServer]:
    """Start a separate server, because these tests drop the schema that other modules share."""
    with postgres_server() as server:
        yield server
