"""Every kind of connection that a fence takes, on a real PostgreSQL and on SQLite."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, TypeAlias

import aiosqlite
import asyncpg
import psycopg
from psycopg.rows import dict_row, tuple_row
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import (
    AsyncEngine,
    AsyncSession,
    async_scoped_session,
    async_sessionmaker,
    create_async_engine,
)

from tests.support.polling import until


class Postgres:
    """A running PostgreSQL."""

    def __init__(self, url: str) -> None:
        self.url = url

    async def fresh(self) -> str:
        async with self.admin() as admin:
            await admin.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        return self.url

    @contextlib.asynccontextmanager
    async def admin(self) -> AsyncIterator[Any]:
        connection = await asyncpg.connect(self.url)
        try:
            yield connection
        finally:
            await connection.close()

    async def somebody_waits(self) -> None:
        """Return once a statement waits for another transaction's lock."""
        async with self.admin() as admin:
            waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
            await until(lambda: admin.fetchval(waiting))


@dataclass
class Desk:
    """One connection as a test uses it: what a fence gets, SQL, and transactions."""

    connection: Any
    rows: Callable[[str], Any]
    transaction: Callable[[], AbstractAsyncContextManager[Any]]

    async def value(self, statement: str) -> Any:
        return (await self.rows(statement))[0][0]


Open: TypeAlias = Callable[[str], AbstractAsyncContextManager[Desk]]


@contextlib.asynccontextmanager
async def over_asyncpg(url: str) -> AsyncIterator[Desk]:
    """A connection that begins transactions when told."""
    connection = await asyncpg.connect(url)
    try:
        yield Desk(connection, connection.fetch, connection.transaction)
    finally:
        await connection.close()


@contextlib.asynccontextmanager
async def over_asyncpg_pool(url: str) -> AsyncIterator[Desk]:
    """The pool's proxy of one."""
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection:
        yield Desk(connection, connection.fetch, connection.transaction)


@contextlib.asynccontextmanager
async def over_psycopg(url: str) -> AsyncIterator[Desk]:
    """A connection that begins transactions by itself."""
    async with await psycopg.AsyncConnection.connect(url) as connection:
        yield Desk(connection, _psycopg_rows(connection), _ended_by(connection))


@contextlib.asynccontextmanager
async def over_psycopg_autocommit(url: str) -> AsyncIterator[Desk]:
    """With transactions opened by hand, as rows in dictionaries, with placeholders of its own."""
    factories: Any = {"row_factory": dict_row, "cursor_factory": psycopg.AsyncRawCursor}
    async with await psycopg.AsyncConnection.connect(url, autocommit=True, **factories) as made:
        yield Desk(made, _psycopg_rows(made), made.transaction)


def _psycopg_rows(connection: psycopg.AsyncConnection[Any]) -> Callable[[str], Any]:
    async def rows(statement: str) -> Any:
        async with psycopg.AsyncCursor(connection, row_factory=tuple_row) as cursor:
            await cursor.execute(statement.encode())
            return await cursor.fetchall() if cursor.description else []

    return rows


@contextlib.asynccontextmanager
async def over_sqlite3(path: str) -> AsyncIterator[Desk]:
    """A blocking connection, which begins transactions by itself."""
    connection = sqlite3.connect(path, timeout=0)
    connection.row_factory = _as_dict

    async def rows(statement: str) -> Any:
        return [tuple(row.values()) for row in connection.execute(statement)]

    @contextlib.asynccontextmanager
    async def transaction() -> AsyncIterator[Any]:
        with connection:
            yield

    try:
        yield Desk(connection, rows, transaction)
    finally:
        connection.close()


def over_aiosqlite(*, by_hand: bool) -> Open:
    """In a thread of its own; by hand: the user's code says BEGIN, for a deferred transaction."""

    @contextlib.asynccontextmanager
    async def opened(path: str) -> AsyncIterator[Desk]:
        mode: Any = {"isolation_level": None} if by_hand else {}
        async with aiosqlite.connect(path, timeout=0, **mode) as connection:
            connection.row_factory = _as_dict  # type: ignore[assignment]  # any callable will do

            async def rows(statement: str) -> Any:
                made: Any = await connection.execute_fetchall(statement)
                return [tuple(row.values()) for row in made]

            yield Desk(connection, rows, _ended_by(connection, "BEGIN" if by_hand else ""))

    return opened


def _as_dict(cursor: sqlite3.Cursor, row: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip((column[0] for column in cursor.description), row, strict=True))


def _ended_by(connection: Any, begin: str = "") -> Callable[[], AbstractAsyncContextManager[Any]]:
    """A transaction that the library begins by itself, if it is not given a statement."""

    @contextlib.asynccontextmanager
    async def transaction() -> AsyncIterator[Any]:
        if begin:
            await connection.execute(begin)
        try:
            yield
        except BaseException:
            await connection.rollback()
            raise
        await connection.commit()

    return transaction


@contextlib.asynccontextmanager
async def alchemy_engine(url: str, **options: Any) -> AsyncIterator[AsyncEngine]:
    """SQLAlchemy on *url*, each of whose connections is closed when it is given back."""
    engine = create_async_engine(url, poolclass=NullPool, **options)
    try:
        yield engine
    finally:
        await engine.dispose()


def alchemy_url(url: str, driver: str = "asyncpg") -> str:
    """What SQLAlchemy takes, for a URL of PostgreSQL or a path for SQLite."""
    if url.startswith("postgresql:"):
        return url.replace("postgresql:", f"postgresql+{driver}:")
    return f"sqlite+aiosqlite:///{url}?timeout=0"


def over_alchemy(
    make: Callable[[AsyncEngine], Any], driver: str = "asyncpg", *, by_itself: bool = False
) -> Open:
    """SQLAlchemy with or without its object mapper; *by_itself*: it begins transactions."""

    @contextlib.asynccontextmanager
    async def opened(url: str) -> AsyncIterator[Desk]:
        async with alchemy_engine(alchemy_url(url, driver)) as engine, make(engine) as made:

            async def rows(statement: str) -> Any:
                result: Any = await made.execute(text(statement))
                return result.all() if result.returns_rows else []

            yield Desk(made, rows, _ended_by(made) if by_itself else made.begin)

    return opened


@contextlib.asynccontextmanager
async def _scoped(engine: AsyncEngine) -> AsyncIterator[Any]:
    """A session that is shared by name."""
    scoped = async_scoped_session(async_sessionmaker(engine), scopefunc=lambda: None)
    try:
        yield scoped
    finally:
        await scoped.remove()


POSTGRES_KINDS: dict[str, Open] = {
    "asyncpg": over_asyncpg,
    "asyncpg-pool": over_asyncpg_pool,
    "psycopg": over_psycopg,
    "psycopg-autocommit": over_psycopg_autocommit,
    "sqlalchemy-connection": over_alchemy(AsyncEngine.connect),
    "sqlalchemy-session": over_alchemy(AsyncSession),
    "sqlalchemy-session-psycopg": over_alchemy(AsyncSession, "psycopg"),
    "sqlalchemy-scoped": over_alchemy(_scoped, by_itself=True),
}
SQLITE_KINDS: dict[str, Open] = {
    "sqlite3": over_sqlite3,
    "aiosqlite": over_aiosqlite(by_hand=False),
    "aiosqlite-by-hand": over_aiosqlite(by_hand=True),
    "sqlalchemy-sqlite-connection": over_alchemy(AsyncEngine.connect),
    "sqlalchemy-sqlite-session": over_alchemy(AsyncSession),
}
