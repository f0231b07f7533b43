"""Claims in PostgreSQL and SQLite, over every kind of connection that is allowed."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from typing import Any

import aiosqlite
import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import DBAPIError, OperationalError

from aiodlock import Lease, LockClient, LockError
from aiodlock.fencing import Grant, SqlFence, StaleFenceError
from aiodlock.testing import postgres_server
from tests.support.servers.sql import (
    POSTGRES_CONNECTIONS,
    SQLITE_CONNECTIONS,
    PostgresDatabase,
    SqlConnection,
    connect_asyncpg,
    sqlalchemy_engine,
    to_sqlalchemy_url,
)

pytestmark = pytest.mark.realtime

NAME = "account:1"
FIRST, SECOND, THIRD = (Grant(NAME, token) for token in (101, 102, 103))
SELECT_TOTAL = "SELECT total FROM accounts"
SELECT_TOKEN = "SELECT token FROM aiodlock_fence"
LOCKED_ERRORS = (sqlite3.OperationalError, OperationalError)
SERIALIZATION_ERRORS = (asyncpg.SerializationError, psycopg.errors.SerializationFailure)

fence = SqlFence()


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgresDatabase]:
    with postgres_server() as running:
        yield PostgresDatabase(running.url)


class DatabaseHarness:
    """An empty database, and connections to it of one kind."""

    def __init__(self, kind: str, url: str, postgres: PostgresDatabase | None) -> None:
        self._open = (POSTGRES_CONNECTIONS | SQLITE_CONNECTIONS)[kind]
        self._url = url
        self.postgres = postgres

    def desk(self) -> AbstractAsyncContextManager[SqlConnection]:
        return self._open(self._url)

    async def after(self, older: AbstractAsyncContextManager[Any], newer: Any) -> Any:
        """What *newer* (a function) gives, begun while the transaction *older* is open.

        On PostgreSQL it must wait for it; on SQLite, which is told not to wait, it is refused
        while that one is open.
        """
        if self.postgres is None:
            async with older:
                with pytest.raises(LOCKED_ERRORS, match="locked"):
                    await newer()
            return await newer()
        async with older:
            waiting = asyncio.create_task(newer())
            await self.postgres.wait_for_blocked_query()
            assert not waiting.done()
        return await waiting


@pytest.fixture(
    params=[
        *(pytest.param(kind, marks=pytest.mark.deep) for kind in POSTGRES_CONNECTIONS),
        *SQLITE_CONNECTIONS,
    ]
)
async def harness(request: pytest.FixtureRequest, tmp_path: Path) -> DatabaseHarness:
    """Every kind of connection in turn, with a table of fences and one account."""
    kind: str = request.param
    postgres = request.getfixturevalue("postgres") if kind in POSTGRES_CONNECTIONS else None
    url = await postgres.reset() if postgres else str(tmp_path / "database")
    made = DatabaseHarness(kind, url, postgres)
    async with made.desk() as desk, desk.transaction():
        await fence.create_tables(desk.connection)
        await desk.fetch_all("CREATE TABLE accounts (id INTEGER PRIMARY KEY, total INTEGER)")
        await desk.fetch_all("INSERT INTO accounts VALUES (1, 100)")
    return made


@pytest.fixture
async def a(harness: DatabaseHarness) -> AsyncIterator[SqlConnection]:
    async with harness.desk() as desk:
        yield desk


@pytest.fixture
async def b(harness: DatabaseHarness) -> AsyncIterator[SqlConnection]:
    async with harness.desk() as desk:
        yield desk


async def claim(desk: SqlConnection, grant: Grant | Lease) -> None:
    async with desk.transaction():
        await fence.claim(desk.connection, grant)


async def check(desk: SqlConnection, grant: Grant) -> None:
    async with desk.transaction():
        await fence.check(desk.connection, grant)


@pytest.mark.parametrize("late", [FIRST, SECOND])
async def test_claim_with_no_larger_token_rolls_the_transaction_back(
    a: SqlConnection, late: Grant
) -> None:
    """A smaller one, and the same one again: what the transaction wrote before is undone."""
    await claim(a, SECOND)
    with pytest.raises(StaleFenceError) as refused:
        async with a.transaction():
            await a.fetch_all("UPDATE accounts SET total = 0")
            await fence.claim(a.connection, late)
    assert (refused.value.fencing_token, refused.value.stored_token) == (late.fencing_token, 102)
    async with a.transaction():
        assert (await a.fetch_value(SELECT_TOTAL), await a.fetch_value(SELECT_TOKEN)) == (100, 102)


async def test_claim_with_a_larger_token_is_stored_with_its_transaction(a: SqlConnection) -> None:
    """Where that is rolled back the old token stands, so the section may begin it again."""
    await claim(a, FIRST)
    with pytest.raises(ZeroDivisionError):
        async with a.transaction():
            await fence.claim(a.connection, SECOND)
            assert await a.fetch_value(SELECT_TOKEN) == 102
            raise ZeroDivisionError
    async with a.transaction():
        assert await a.fetch_value(SELECT_TOKEN) == 101
    await claim(a, THIRD)
    async with a.transaction():
        assert await a.fetch_value(SELECT_TOKEN) == 103


async def test_check_with_the_claimed_token_passes_again_and_again(a: SqlConnection) -> None:
    async with a.transaction():
        await fence.claim(a.connection, FIRST)
        await fence.check(a.connection, FIRST)
        await fence.check(a.connection, FIRST)
    async with a.transaction():
        await fence.check(a.connection, FIRST)
        await a.fetch_all("UPDATE accounts SET total = 1")
    async with a.transaction():
        assert await a.fetch_value(SELECT_TOTAL) == 1


@pytest.mark.parametrize(("grant", "stored"), [(FIRST, 102), (THIRD, 102), (Grant("x", 7), None)])
async def test_check_with_another_token_fails(
    a: SqlConnection, grant: Grant, stored: int | None
) -> None:
    """An older one, one that has not claimed, and one of a name that nobody claimed."""
    await claim(a, SECOND)
    with pytest.raises(StaleFenceError) as refused:
        await check(a, grant)
    assert (refused.value.name, refused.value.stored_token) == (grant.name, stored)


async def test_names_have_tokens_of_their_own(a: SqlConnection) -> None:
    largest = Grant("100% {of} $1 ? 'quoted' \"ü\" :name %s", 2**63 - 1)
    await claim(a, FIRST)
    await claim(a, largest)
    await check(a, FIRST)
    await check(a, largest)


async def test_newer_claim_waits_for_who_has_checked(
    harness: DatabaseHarness, a: SqlConnection, b: SqlConnection
) -> None:
    """Between check and commit nothing newer comes in; it sees what the older one wrote."""
    await claim(a, FIRST)

    @contextlib.asynccontextmanager
    async def older() -> AsyncIterator[None]:
        async with a.transaction():
            await fence.check(a.connection, FIRST)
            yield
            await a.fetch_all("UPDATE accounts SET total = total + 1")

    async def newer() -> int:
        async with b.transaction():
            await fence.claim(b.connection, SECOND)
            return int(await b.fetch_value(SELECT_TOTAL))

    assert await harness.after(older(), newer) == 101
    with pytest.raises(StaleFenceError):
        await check(a, FIRST)


@pytest.mark.parametrize("is_rolled_back", [False, True])
async def test_older_claim_waits_for_the_newer_one(
    harness: DatabaseHarness, a: SqlConnection, b: SqlConnection, is_rolled_back: bool
) -> None:
    """It is refused, unless nothing newer was ever seen: there is no row yet to be locked."""

    @contextlib.asynccontextmanager
    async def newer() -> AsyncIterator[None]:
        with contextlib.suppress(ZeroDivisionError):
            async with b.transaction():
                await fence.claim(b.connection, SECOND)
                yield
                if is_rolled_back:
                    raise ZeroDivisionError

    async def older() -> None:
        stale = pytest.raises(StaleFenceError, match="was claimed with token 102")
        with contextlib.nullcontext() if is_rolled_back else stale:
            await claim(a, FIRST)

    await harness.after(newer(), older)
    await check(a, FIRST if is_rolled_back else SECOND)


async def test_claim_once_twice_at_once_is_won_by_one(
    harness: DatabaseHarness, a: SqlConnection, b: SqlConnection
) -> None:
    """The second waits for the first one's transaction; other names are free."""

    @contextlib.asynccontextmanager
    async def first() -> AsyncIterator[None]:
        async with a.transaction():
            assert await fence.claim_once(a.connection, "task:1") is True
            yield

    async def second() -> tuple[bool, bool]:
        async with b.transaction():
            lost = await fence.claim_once(b.connection, "task:1")
            return lost, await fence.claim_once(b.connection, "task:2")

    assert await harness.after(first(), second) == (False, True)


async def test_claim_once_of_a_task_that_failed_is_free_again(a: SqlConnection) -> None:
    """Claim and work stand or fall together."""
    with pytest.raises(ZeroDivisionError):
        async with a.transaction():
            assert await fence.claim_once(a.connection, "task:1") is True
            raise ZeroDivisionError
    async with a.transaction():
        assert await fence.claim_once(a.connection, "task:1") is True
        assert await fence.claim_once(a.connection, "task:1") is False


async def test_claim_before_reading_saves_an_update_that_would_be_lost(
    a: SqlConnection, b: SqlConnection
) -> None:
    """Two sections read before either writes, their writes in the order of their tokens."""

    async def read(desk: SqlConnection) -> int:
        async with desk.transaction():
            return int(await desk.fetch_value(SELECT_TOTAL))

    async def write(desk: SqlConnection, total: int, grant: Grant | None = None) -> None:
        async with desk.transaction():
            if grant is not None:
                await fence.check(desk.connection, grant)
            await desk.fetch_all(f"UPDATE accounts SET total = {total}")

    # A check of the writes alone would let these pass, for their tokens are in order.
    of_a, of_b = await read(a), await read(b)
    await write(a, of_a + 10)
    await write(b, of_b + 1)
    assert await read(a) == 101

    # Claims come first: a is told, so it can do its work again.
    await claim(a, FIRST)
    of_a = await read(a)
    await claim(b, SECOND)
    of_b = await read(b)
    with pytest.raises(StaleFenceError):
        await write(a, of_a + 10, FIRST)
    await write(b, of_b + 1, SECOND)
    await claim(a, THIRD)
    await write(a, await read(a) + 10, THIRD)
    assert await read(a) == 112


async def test_holder_paused_past_its_ttl_is_refused(
    a: SqlConnection, b: SqlConnection, locks: LockClient
) -> None:
    """Real leases: the second holder has claimed before the first one goes on."""
    lock = locks.lock(NAME, ttl=0.2, auto_extend=False, on_lost="raise")
    with pytest.raises(StaleFenceError) as refused:
        async with lock as paused:
            await claim(a, paused)
            async with locks.lock(NAME).acquire(wait_timeout=30) as lease:
                await claim(b, lease)
            async with a.transaction():
                await a.fetch_all("UPDATE accounts SET total = 0")
                await fence.check(a.connection, paused)
    assert refused.value.stored_token == lease.fencing_token
    async with a.transaction():
        assert await a.fetch_value(SELECT_TOTAL) == 100


async def test_table_in_a_schema_works_under_any_name(
    harness: DatabaseHarness, a: SqlConnection
) -> None:
    """Words of SQL, and capital letters, too."""
    elsewhere = SqlFence("main.Order" if harness.postgres is None else "public.Order")
    async with a.transaction():
        await elsewhere.create_tables(a.connection)
        await elsewhere.create_tables(a.connection)  # they are there: nothing
        await elsewhere.claim(a.connection, FIRST)
        assert await elsewhere.claim_once(a.connection, "task:1") is True
        assert await a.fetch_value('SELECT token FROM "Order"') == 101
        assert await a.fetch_value('SELECT name FROM "Order_once"') == "task:1"


@pytest.fixture(params=["repeatable_read", "serializable"])
async def strict(
    request: pytest.FixtureRequest, postgres: PostgresDatabase
) -> AsyncIterator[tuple[Any, Any, str]]:
    """Two connections of asyncpg, and a level of isolation whose errors say "begin again"."""
    url = await postgres.reset()
    async with connect_asyncpg(url) as a, connect_asyncpg(url) as b:
        await fence.create_tables(a.connection)
        yield a.connection, b.connection, request.param


@pytest.mark.parametrize("once", [False, True])
async def test_strict_claim_that_waited_for_another_is_to_be_begun_again(
    strict: tuple[Any, Any, str], postgres: PostgresDatabase, once: bool
) -> None:
    """Its view of the data is older than the other one's commit."""
    a, b, level = strict

    async def claims(connection: Any, grant: Grant) -> bool:
        async with connection.transaction(isolation=level):
            if once:
                return await fence.claim_once(connection, NAME)
            await fence.claim(connection, grant)
            return True

    async with a.transaction(isolation=level):
        await claims(a, FIRST)
        waiting = asyncio.create_task(claims(b, SECOND))
        await postgres.wait_for_blocked_query()
    with pytest.raises(SERIALIZATION_ERRORS):
        await waiting
    assert await claims(b, SECOND) is not once
    assert once or await a.fetchval(SELECT_TOKEN) == 102


async def test_strict_check_with_an_old_view_fails(strict: tuple[Any, Any, str]) -> None:
    """The newer claim was committed after the transaction's first read."""
    a, b, level = strict
    async with a.transaction():
        await fence.claim(a, FIRST)
    with pytest.raises(SERIALIZATION_ERRORS):
        async with a.transaction(isolation=level):
            assert await a.fetchval(SELECT_TOKEN) == 101
            async with b.transaction():
                await fence.claim(b, SECOND)
            await fence.check(a, FIRST)


async def test_psycopg_in_pipeline_mode_gets_its_answers(postgres: PostgresDatabase) -> None:
    """Its statements leave in a batch; ours ends the batch."""
    async with await psycopg.AsyncConnection.connect(await postgres.reset()) as connection:
        await fence.create_tables(connection)
        async with connection.pipeline():
            await fence.claim(connection, SECOND)
            await connection.execute("SELECT 1")
            await fence.check(connection, SECOND)
            with pytest.raises(StaleFenceError):
                await fence.claim(connection, FIRST)


async def test_claim_behind_a_read_that_is_out_of_date_is_refused_by_sqlite(tmp_path: Path) -> None:
    """In WAL mode a deferred transaction's view is older than a commit that came meanwhile."""
    path, mode = tmp_path / "database", dict[str, Any](timeout=0, isolation_level=None)
    async with aiosqlite.connect(path, **mode) as a, aiosqlite.connect(path, **mode) as b:
        await a.execute("PRAGMA journal_mode = WAL")
        await fence.create_tables(a)
        await a.execute("BEGIN")
        await a.execute_fetchall(SELECT_TOKEN)
        await b.execute("BEGIN")
        await fence.claim(b, FIRST)
        await b.commit()
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            await fence.claim(a, SECOND)
        await a.rollback()


NO_TRANSACTION_MESSAGE = "is in autocommit mode"


async def test_connection_without_transactions_fails(
    postgres: PostgresDatabase, tmp_path: Path
) -> None:
    """Before anything is written, whatever the library."""
    url, path = await postgres.reset(), str(tmp_path / "database")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        of_asyncpg = (await enter(connect_asyncpg(url))).connection
        of_sqlite = await enter(aiosqlite.connect(path, isolation_level=None))
        blocking = stack.enter_context(
            contextlib.closing(sqlite3.connect(path, isolation_level=None))
        )
        connections = [of_asyncpg, of_sqlite, blocking]
        connections.append(await enter(await psycopg.AsyncConnection.connect(url, autocommit=True)))
        for where, driver in ((url, "asyncpg"), (url, "psycopg"), (path, "")):
            engine = sqlalchemy_engine(
                to_sqlalchemy_url(where, driver), isolation_level="AUTOCOMMIT"
            )
            connections.append(await enter((await enter(engine)).connect()))
        await fence.create_tables(of_asyncpg)
        await fence.create_tables(blocking)
        for connection in connections:
            for call in (
                fence.claim(connection, FIRST),
                fence.check(connection, FIRST),
                fence.claim_once(connection, NAME),
            ):
                with pytest.raises(RuntimeError, match=NO_TRANSACTION_MESSAGE):
                    await call
        for look in (of_asyncpg.fetch, of_sqlite.execute_fetchall):
            assert list(await look(SELECT_TOKEN)) == []
            assert list(await look("SELECT name FROM aiodlock_fence_once")) == []


if sys.version_info >= (3, 12):  # sqlite3 has this mode since then

    async def test_autocommit_mode_of_sqlite3_is_found_out(tmp_path: Path) -> None:
        """Over aiosqlite, which does not show it, behind the statement; with BEGIN it is fine."""
        path = str(tmp_path / "database")
        options: dict[str, Any] = {"autocommit": True}
        with contextlib.closing(sqlite3.connect(path, **options)) as connection:
            await fence.create_tables(connection)
            with pytest.raises(RuntimeError, match=NO_TRANSACTION_MESSAGE):
                await fence.claim(connection, FIRST)
            assert connection.execute(SELECT_TOKEN).fetchall() == []
            connection.execute("BEGIN")
            await fence.claim(connection, FIRST)
            connection.execute("COMMIT")
        async with aiosqlite.connect(path, **options) as hidden:
            with pytest.raises(RuntimeError, match=NO_TRANSACTION_MESSAGE):
                await fence.claim(hidden, SECOND)


async def test_sqlalchemy_that_begins_on_sqlite_by_an_event_is_allowed(tmp_path: Path) -> None:
    """The recipe of its documentation: SQLite commits by itself but for a BEGIN of the event."""
    async with sqlalchemy_engine(to_sqlalchemy_url(str(tmp_path / "database"))) as engine:

        @event.listens_for(engine.sync_engine, "connect")
        def connected(connection: Any, record: Any) -> None:
            connection.isolation_level = None

        @event.listens_for(engine.sync_engine, "begin")
        def begins(connection: Any) -> None:
            connection.exec_driver_sql("BEGIN")

        async with engine.connect() as connection:
            await fence.create_tables(connection)
            await fence.claim(connection, FIRST)
            await connection.rollback()
            with pytest.raises(DBAPIError, match="no such table"):
                await fence.check(connection, FIRST)


async def test_unknown_connection_is_refused_with_what_is_allowed(tmp_path: Path) -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as blocking:
        for stranger in (blocking, engine, "sqlite://", None, object()):
            with pytest.raises(
                TypeError, match=r"must be a SQLAlchemy AsyncSession or .* sqlite3 connection; got"
            ):
                await fence.claim(stranger, FIRST)
    engine.dispose()


@pytest.mark.parametrize(
    "table", ["", "a b", b"a", "a" * 59, *["a-b", 'a"b', "1a", "a.b.c", "ä", "a."]]
)
def test_table_that_is_no_identifier_is_refused(table: Any) -> None:
    """It becomes part of a statement."""
    with pytest.raises((TypeError, ValueError), match=r"identifier|str"):
        SqlFence(table)


@pytest.mark.parametrize(
    ("token", "error", "allowed"),
    [
        *((token, TypeError, "an int") for token in (True, 1.0, "1", None)),
        *((token, ValueError, "from 1") for token in (0, -1, 2**63)),
    ],
)
def test_token_of_no_lock_is_refused(token: Any, error: type[Exception], allowed: str) -> None:
    """Nor could a BIGINT hold all of these."""
    with pytest.raises(error, match=f"fencing_token must be {allowed}"):
        Grant(NAME, token)


@pytest.mark.parametrize(
    ("name", "error"),
    [
        *(("", ValueError), ("ü" * 257, ValueError), (b"a", TypeError)),
        ("task:<Task object at 0x7f3a5c1d2e90>", ValueError),
    ],
)
async def test_name_that_is_none_is_refused(name: Any, error: type[Exception]) -> None:
    """In a grant, and for what is to be done once."""
    with pytest.raises(error, match="name must be"):
        Grant(name, 1)
    connection = sqlite3.connect(":memory:")
    with contextlib.closing(connection), pytest.raises(error, match="name must be"):
        await fence.claim_once(connection, name)


async def test_name_with_nul_or_lease_that_is_none_is_refused() -> None:
    """PostgreSQL could not hold the one; the other has no token."""
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        with pytest.raises(ValueError, match="NUL"):
            await fence.claim(connection, Grant("a\0b", 1))
        with pytest.raises(TypeError, match="must be a Lease, a Term or a Grant"):
            await fence.claim(connection, NAME)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("stored", "told"),
    [
        (None, "has not been claimed"),
        (6, "is claimed with token 6, not 7"),
        (7, "already claimed with fencing token 7"),
        (8, "Fencing token 7 for 'a' is stale: the fence was claimed with token 8"),
    ],
)
def test_error_survives_pickling_and_says_what_stands(stored: int | None, told: str) -> None:
    """A worker's error reaches the pool as it was."""
    error = StaleFenceError(name="a", fencing_token=7, stored_token=stored)
    again = pickle.loads(pickle.dumps(error))
    assert isinstance(error, LockError)
    assert (again.name, again.fencing_token, again.stored_token) == ("a", 7, stored)
    assert told in str(again)


def test_tables_are_those_that_the_how_to_shows() -> None:
    page = Path(__file__).parents[2] / "docs/primitives/fencing-tokens.md"
    assert fence.ddl in page.read_text()


def test_door_loads_no_library_of_databases() -> None:
    """Whoever needs one has imported it."""
    names = {"sqlalchemy", "asyncpg", "psycopg", "aiosqlite", "sqlite3"}
    program = f"import sys, aiodlock.fencing; print({names} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", program]) == b"set()\n"
