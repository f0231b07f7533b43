"""Follow the migration page's advice for an Alembic revision that cannot run in a transaction."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from aiodlock import LockClient
from aiodlock.testing import LockServer
from conftest import DOCS_REDIS_URL
from tests.support.processes.base import ROOT, extract_code_blocks, run_async_block
from tests.support.servers.sql import PostgresDatabase, sqlalchemy_engine, to_sqlalchemy_url

pytestmark = pytest.mark.deep

PAGE = "integrations/database-migrations.md"
REVISION = """
from alembic import op

revision = {revision!r}
down_revision = {previous!r}

def upgrade():
    {body}
"""
SET_LOCK_TIMEOUT = """
from alembic import context

context.config.attributes["connection"].exec_driver_sql("SET lock_timeout = '60s'")
"""
REVISIONS = {
    "table": 'op.execute("CREATE TABLE invoices (id BIGINT)")',
    "index": """with op.get_context().autocommit_block():
        op.execute("CREATE INDEX CONCURRENTLY by_id ON invoices (id)")""",
    "row": 'op.execute("INSERT INTO invoices VALUES (42)")',
}


def write_migrations(page: str, directory: Path) -> None:
    """Write the page's env.py and the revisions."""
    versions = directory / "versions"
    versions.mkdir(parents=True)
    (env,) = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    (directory / "env.py").write_text(env)
    previous = None
    for revision, body in REVISIONS.items():
        source = REVISION.format(revision=revision, previous=previous, body=body)
        (versions / f"{revision}.py").write_text(source)
        previous = revision


def follow_advice(page: str, source: str) -> str:
    """Change the example in the way that the page describes."""
    pattern = r"remove the `fence` calls, replace `(.+?)` with `(.+?)`, and \*\*add `(.+?)` after"
    advice = re.search(pattern, page.replace("\n", " "))
    assert advice is not None
    old, new, added = advice.groups()
    source = re.sub(r".*await fence\..*\n", "", source)
    source = source.replace(old, new)
    return source.replace("run_sync(upgrade)", f"run_sync(upgrade); {added}")


async def test_ordinary_revisions_and_a_concurrent_index_are_committed(
    server: LockServer,
    locks: LockClient,
    postgres: LockServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with PostgresDatabase(postgres.url).admin() as admin:
        await admin.execute("CREATE DATABASE migrations")
    url = f"{postgres.url.rpartition('/')[0]}/migrations"
    monkeypatch.setenv("DATABASE_URL", to_sqlalchemy_url(url))
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs" / PAGE).read_text("utf-8")
    write_migrations(page, tmp_path / "migrations")
    example: dict[str, Any] = {}
    exec(extract_code_blocks(PAGE, "## SQL migrations")[0], example)
    (source,) = extract_code_blocks(PAGE, "## Alembic")

    # Without the advice, the example fails as the page says.
    exec(source.partition("\nawait ")[0], example)
    async with sqlalchemy_engine(to_sqlalchemy_url(url)) as engine:
        async with engine.begin() as connection:
            await example["fence"].create_tables(connection)
        with pytest.raises(AssertionError):
            await example["migrate_with_alembic"](engine, locks)

    advised = follow_advice(page, source).replace(DOCS_REDIS_URL, server.url)
    await run_async_block(advised.replace('"head"', '"index"'), example)

    # In a later deployment, env.py runs a statement first. Alembic then commits nothing itself.
    env = tmp_path / "migrations/env.py"
    env.write_text(SET_LOCK_TIMEOUT + env.read_text())
    await run_async_block(advised, example)

    async with PostgresDatabase(url).admin() as database:
        assert await database.fetchval("SELECT version_num FROM alembic_version") == "row"
        assert await database.fetchval("SELECT array_agg(id) FROM invoices") == [42]
        is_valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_id'::regclass"
        assert await database.fetchval(is_valid) is True
