"""What is said of PostgreSQL before any connection is made."""

from __future__ import annotations

import pytest

from aiodlock import LockClient
from tests.support.processes.base import run_script


@pytest.mark.parametrize(
    "rest",
    [
        *("me:secret", "me:1/secret@h/d", "me:secret#@h", "me:1?secret@h", "me:secret@h:70000"),
        *("h?sslmode=secret", "h?pooler=secret", "h?port=secret", "?host=h:secret", "h,/d"),
    ],
)
def test_bad_url_is_refused_at_once_and_not_shown(rest: str) -> None:
    with pytest.raises(ValueError, match=r"url must look like|URL must be") as error:
        LockClient.from_url(f"postgresql://{rest}")
    assert "secret" not in str(error.value)


async def test_guard_on_another_store_names_the_fence(locks: LockClient) -> None:
    async with locks.lock("a") as lease:
        with pytest.raises(RuntimeError, match="SqlFence"):
            await lease.guard(None)


def test_only_a_url_of_postgres_needs_the_driver() -> None:
    program = (
        "import sys; sys.modules['asyncpg'] = None; from aiodlock.cli import main;"
        "main(['postgres', 'sql']); main(['postgres', 'create', '--url', 'postgresql://'])"
    )
    code, stdout, stderr = run_script(program)
    assert code == 0, stderr
    assert "CREATE TABLE" in stdout
    assert "pip install 'aiodlock[postgres]'" in stderr
