"""Adapters that run a statement in the user's transaction, for each supported driver."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, Final, Protocol

_SUPPORTED_CONNECTIONS: Final = (
    "Unsupported connection type. Pass a SQLAlchemy AsyncSession or AsyncConnection (using "
    "asyncpg, psycopg or aiosqlite), an asyncpg connection (not a pool), a psycopg "
    "AsyncConnection, or an aiosqlite or sqlite3 connection"
)

Row = Sequence[Any] | None


class SqlAdapter(Protocol):
    """The database connection methods that `SqlFence` and `Lease.guard()` need."""

    placeholders: tuple[str, str, str]
    """The placeholders for a statement's first three parameters."""

    def will_use_transaction(self) -> bool:
        """Return whether the next statement would run in a transaction. Does no I/O."""

    def in_transaction(self) -> bool:
        """Return whether a transaction is open. Does no I/O."""

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        """Execute `statement` and return its first row, or None."""


async def create_sql_adapter(connection: object) -> SqlAdapter:
    """Return the adapter for a user's connection or session.

    No database driver is imported here. If the user has a connection from a driver, that driver
    must already be in `sys.modules`.
    """
    if _is_driver_instance(
        connection, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session"
    ):
        connection = await connection.connection()  # type: ignore[attr-defined]
    if _is_driver_instance(connection, "sqlalchemy.ext.asyncio", "AsyncConnection"):
        return await _SqlAlchemyAdapter.from_connection(connection)
    return _create_driver_adapter(connection)


def _create_driver_adapter(connection: object) -> SqlAdapter:
    if _is_driver_instance(connection, "asyncpg", "Connection"):
        return _AsyncpgAdapter(connection)
    if _is_driver_instance(connection, "asyncpg.pool", "PoolConnectionProxy"):
        return _AsyncpgAdapter(connection)
    if _is_driver_instance(connection, "psycopg", "AsyncConnection"):
        return _PsycopgAdapter(connection)
    if _is_driver_instance(connection, "aiosqlite", "Connection"):
        return _AiosqliteAdapter(connection)
    if _is_driver_instance(connection, "sqlite3", "Connection"):
        return _SqliteAdapter(connection)
    raise TypeError(f"{_SUPPORTED_CONNECTIONS}; got {connection!r}")


def _is_driver_instance(connection: object, module_name: str, *class_names: str) -> bool:
    module = sys.modules.get(module_name)
    classes = tuple(getattr(module, name) for name in class_names if hasattr(module, name))
    return isinstance(connection, classes)


class _AsyncpgAdapter:
    placeholders = ("$1", "$2", "$3")

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def will_use_transaction(self) -> bool:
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

    def will_use_transaction(self) -> bool:
        return self.in_transaction() or not self._connection.autocommit

    def in_transaction(self) -> bool:
        return int(self._connection.info.transaction_status) != 0  # 0 is TransactionStatus.IDLE.

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        from psycopg import AsyncCursor
        from psycopg.rows import tuple_row

        # Create our own cursor, because connection.execute() would use the row factory and
        # placeholder style that the user configured.
        async with AsyncCursor(self._connection, row_factory=tuple_row) as cursor:
            await cursor.execute(statement.encode(), parameters or None)
            # The only statements that we run without parameters are DDL, which returns no rows. We
            # cannot ask the cursor whether there are rows, because in psycopg's pipeline mode it
            # has no result until the first fetch.
            return await cursor.fetchone() if parameters else None


class _SqliteAdapter:
    """The adapter for sqlite3. Its methods block the event loop, as sqlite3 is synchronous."""

    placeholders = ("?", "?", "?")

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def will_use_transaction(self) -> bool:
        # By default, sqlite3 begins a transaction before the first write. Since Python 3.12,
        # `autocommit=True` turns that off. Older versions and aiosqlite do not have this attribute.
        begins_implicitly = self._connection.isolation_level is not None
        begins_implicitly = (
            begins_implicitly and getattr(self._connection, "autocommit", None) is not True
        )
        return self.in_transaction() or begins_implicitly

    def in_transaction(self) -> bool:
        return bool(self._connection.in_transaction)

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        cursor = self._connection.cursor()
        cursor.row_factory = None  # Bypass the user's row factory.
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
    """Runs statements through SQLAlchemy, so that SQLAlchemy tracks their transaction."""

    def __init__(self, connection: Any, driver: SqlAdapter, *, autocommits: bool) -> None:
        self.placeholders = driver.placeholders
        self._connection = connection
        self._driver = driver
        self._autocommits = autocommits

    @classmethod
    async def from_connection(cls, connection: Any) -> SqlAdapter:
        if not connection.in_transaction():
            # SQLAlchemy would otherwise begin the transaction on the first statement.
            await connection.begin()
        raw = await connection.get_raw_connection()
        # With asyncpg, SQLAlchemy does not send BEGIN until the first statement. Before that, the
        # `autocommit` setting is the only way to tell whether a transaction will be started.
        autocommits = getattr(raw.dbapi_connection, "autocommit", False) is True
        return cls(
            connection, _create_driver_adapter(raw.driver_connection), autocommits=autocommits
        )

    def will_use_transaction(self) -> bool:
        if isinstance(self._driver, _AsyncpgAdapter):
            return self._driver.in_transaction() or not self._autocommits
        return self._driver.will_use_transaction()

    def in_transaction(self) -> bool:
        return self._driver.in_transaction()

    async def fetch_one(self, statement: str, parameters: tuple[Any, ...]) -> Row:
        result = await self._connection.exec_driver_sql(statement, parameters or None)
        row: Row = result.first() if result.returns_rows else None
        return row
