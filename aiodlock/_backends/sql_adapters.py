"""One way to run a statement on each kind of connection, inside the user's own transaction."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Final, Protocol

_SUPPORTED_CONNECTIONS: Final = (
    "connection must be a SQLAlchemy AsyncSession or AsyncConnection (using asyncpg, psycopg or "
    "aiosqlite), an asyncpg connection (not a pool), a psycopg AsyncConnection, or an aiosqlite or "
    "sqlite3 connection"
)

Row = Sequence[Any] | None


class SqlAdapter(Protocol):
    """A connection, seen as little as a fence needs it."""

    placeholders: tuple[str, str, str]
    """The placeholders for a statement's first three parameters."""

    def is_transactional(self) -> bool:
        """Whether a statement sent now would be in a transaction; no I/O."""

    def in_transaction(self) -> bool:
        """Whether one is open; no I/O."""

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        """Run *statement*; its first row, if it has one."""


async def create_sql_adapter(connection: object) -> SqlAdapter:
    """What to run statements through.

    A class can only be a connection's if its library has been imported, so nothing is imported.
    """
    if _is_instance(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session"):
        connection = await connection.connection()  # type: ignore[attr-defined]
    if _is_instance(connection, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        return await _SqlAlchemyAdapter.from_connection(connection)
    return _create_driver_adapter(connection)


def _create_driver_adapter(connection: object) -> SqlAdapter:
    if _is_instance(connection, "asyncpg", "Connection"):
        return _AsyncpgAdapter(connection)
    if _is_instance(connection, "asyncpg.pool", "PoolConnectionProxy"):
        return _AsyncpgAdapter(connection)
    if _is_instance(connection, "psycopg", "AsyncConnection"):
        return _PsycopgAdapter(connection)
    if _is_instance(connection, "aiosqlite", "Connection"):
        return _AiosqliteAdapter(connection)
    if _is_instance(connection, "sqlite3", "Connection"):
        return _SqliteAdapter(connection)
    raise TypeError(f"{_SUPPORTED_CONNECTIONS}; got {connection!r}")


def _is_instance(connection: object, module_name: str, *class_names: str) -> bool:
    module = sys.modules.get(module_name)
    classes = tuple(getattr(module, name) for name in class_names if hasattr(module, name))
    return isinstance(connection, classes)


class _AsyncpgAdapter:
    placeholders = ("$1", "$2", "$3")

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def is_transactional(self) -> bool:
        return self.in_transaction()

    def in_transaction(self) -> bool:
        return bool(self._connection.is_in_transaction())

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        row: Row = await self._connection.fetchrow(statement, *parameters)
        return row


class _PsycopgAdapter:
    placeholders = ("%s", "%s", "%s")

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def is_transactional(self) -> bool:
        return self.in_transaction() or not self._connection.autocommit

    def in_transaction(self) -> bool:
        return int(self._connection.info.transaction_status) != 0  # IDLE

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        from psycopg import AsyncCursor
        from psycopg.rows import tuple_row

        # Not connection.execute(): the user may have set other rows, or other placeholders.
        async with AsyncCursor(self._connection, row_factory=tuple_row) as cursor:
            await cursor.execute(statement.encode(), parameters or None)
            # Only the DDL has neither. (A cursor in pipeline mode knows of no rows before it asks.)
            return await cursor.fetchone() if parameters else None


class _SqliteAdapter:
    """Its calls block the event loop, as every call of that connection does."""

    placeholders = ("?", "?", "?")

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def is_transactional(self) -> bool:
        # By default sqlite3 begins a transaction before the first statement that writes. Its other
        # mode, since Python 3.12, aiosqlite does not show.
        begins_implicitly = self._connection.isolation_level is not None
        begins_implicitly = (
            begins_implicitly and getattr(self._connection, "autocommit", None) is not True
        )
        return self.in_transaction() or begins_implicitly

    def in_transaction(self) -> bool:
        return bool(self._connection.in_transaction)

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        cursor = self._connection.cursor()
        cursor.row_factory = None  # the user's would be applied to our rows
        try:
            row: Row = cursor.execute(statement, parameters).fetchone()
            return row
        finally:
            cursor.close()


class _AiosqliteAdapter(_SqliteAdapter):
    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        async with self._connection.cursor() as cursor:
            cursor.row_factory = None
            await cursor.execute(statement, parameters)
            row: Row = await cursor.fetchone()
            return row


class _SqlAlchemyAdapter:
    """Statements go through SQLAlchemy, so that it knows of the transaction that they are in."""

    def __init__(self, connection: Any, driver: SqlAdapter, *, autocommits: bool) -> None:
        self.placeholders = driver.placeholders
        self._connection = connection
        self._driver = driver
        self._autocommits = autocommits

    @classmethod
    async def from_connection(cls, connection: Any) -> SqlAdapter:
        if not connection.in_transaction():
            await connection.begin()  # as its first statement would
        raw = await connection.get_raw_connection()
        # Over asyncpg a transaction begins with its first statement; only the setting shows it.
        autocommits = getattr(raw.dbapi_connection, "autocommit", False) is True
        return cls(
            connection, _create_driver_adapter(raw.driver_connection), autocommits=autocommits
        )

    def is_transactional(self) -> bool:
        if isinstance(self._driver, _AsyncpgAdapter):
            return self._driver.in_transaction() or not self._autocommits
        return self._driver.is_transactional()

    def in_transaction(self) -> bool:
        return self._driver.in_transaction()

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        result = await self._connection.exec_driver_sql(statement, parameters or None)
        row: Row = result.first() if result.returns_rows else None
        return row
