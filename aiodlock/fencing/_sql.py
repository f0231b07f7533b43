"""Claims in a SQL database, inside the user's own transaction."""

from __future__ import annotations

import re
from typing import Any, Final

from aiodlock._backends.sql_adapters import Row, SqlAdapter, create_sql_adapter

from ._grant import Grant, StaleFenceError, SupportsFencing, to_grant, validate_name

# Room for "_once" within the 63 bytes of an identifier of PostgreSQL.
_TABLE_NAME_PATTERN: Final = re.compile(
    r"(?:[A-Za-z_][A-Za-z0-9_]{0,62}\.)?[A-Za-z_][A-Za-z0-9_]{0,57}"
)

_CREATE_TABLES_SQL: Final = """\
CREATE TABLE IF NOT EXISTS {fence} (
    name TEXT NOT NULL PRIMARY KEY,
    token BIGINT NOT NULL,
    claimed_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE IF NOT EXISTS {once} (
    name TEXT NOT NULL PRIMARY KEY,
    claimed_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT CURRENT_TIMESTAMP
);
"""
_TABLE_EXISTS_SQL: Final = "SELECT 1 WHERE to_regclass({0}) IS NOT NULL"
_CLAIM_SQL: Final = (
    "INSERT INTO {fence} AS held (name, token) VALUES ({0}, {1}) ON CONFLICT (name) "
    "DO UPDATE SET token = excluded.token, claimed_at = CURRENT_TIMESTAMP "
    "WHERE held.token < excluded.token RETURNING token"
)
# An UPDATE although nothing changes: it locks the row, on SQLite the file, until the transaction
# ends, so that no newer claim comes between this check and the commit.
_CHECK_SQL: Final = (
    "UPDATE {fence} SET token = token WHERE name = {0} AND token = {1} RETURNING token"
)
_SELECT_TOKEN_SQL: Final = "SELECT token FROM {fence} WHERE name = {0}"
_CLAIM_ONCE_SQL: Final = (
    "INSERT INTO {once} (name) VALUES ({0}) ON CONFLICT (name) DO NOTHING RETURNING name"
)


class SqlFence:
    """Claims in PostgreSQL or SQLite (3.35 or newer), in a table of their own.

    Every method takes an `AsyncSession` or `AsyncConnection` of SQLAlchemy (over asyncpg, psycopg
    or aiosqlite), a connection of asyncpg or of its pool, an `AsyncConnection` of psycopg, or a
    connection of aiosqlite or of sqlite3 (whose calls block the event loop). Each is one statement
    in the transaction that is open there, or that the library begins by itself; you commit it.

    Args:
        table: The table of claims, `schema.table` if you like: letters, digits and `_`, the table
            at most 58 of them. `claim_once` has its own beside it, with `_run_once` behind the name.
            Include the schema unless all connections have the same `search_path`.

    Raises:
        TypeError, ValueError: An argument is not what is allowed.
    """

    def __init__(self, table: str = "aiodlock_fence") -> None:
        if not isinstance(table, str):
            raise TypeError(f"table must be a str; got {table!r}")
        if not _TABLE_NAME_PATTERN.fullmatch(table):
            raise ValueError(
                "table must be an identifier of at most 58 letters, digits and underscores, "
                f"optionally qualified with a schema; got {table!r}"
            )
        self._tables = {
            "fence": _quote_identifier(table),
            "once": _quote_identifier(f"{table}_once"),
        }

    @property
    def ddl(self) -> str:
        """Two statements that make the tables where they are missing, for your migrations."""
        return _CREATE_TABLES_SQL.format(**self._tables)

    async def create_tables(self, connection: object) -> None:
        """Run `ddl`, in the transaction that is open, if one is.

        On PostgreSQL, a table that is already on the search path is reused. Two processes that
        create the tables at the same moment may get an error from PostgreSQL.

        Raises:
            TypeError: *connection* is none of those that the class takes.
            Exception: What the database's library raises.

        Cancellation: as of any statement of the connection.
        """
        adapter = await create_sql_adapter(connection)
        statements = filter(str.strip, self.ddl.split(";"))
        for table, statement in zip(self._tables.values(), statements, strict=True):
            # IF NOT EXISTS only checks the first schema of PostgreSQL's search path. A new table
            # there would hide the claims in a later schema.
            is_postgres = "?" not in adapter.placeholders
            if is_postgres and await adapter.fetch_one(
                _TABLE_EXISTS_SQL.format(*adapter.placeholders), (table,)
            ):
                continue
            await adapter.fetch_one(statement, ())

    async def claim(self, connection: object, lease: SupportsFencing) -> None:
        """Let this section in if nobody newer, or it itself, was: call it before the first read.

        One statement, two where it is refused. Waits for an open transaction that has claimed the
        name, or checked it. A rollback takes the claim back. A section claims once: where the
        answer to a commit was lost, a claim that is refused with its own token as the stored one
        says that the commit was done.

        Args:
            connection: In a transaction, and not inside a savepoint that may be rolled back alone.
            lease: A `Lease`, a `Term` or a `Grant`.

        Raises:
            StaleFenceError: The stored token is as large, or larger. Let it leave the transaction's
                block, which rolls back.
            RuntimeError: The connection commits each statement by itself.
            TypeError, ValueError: An argument is not what is allowed.
            Exception: What the database's library raises; under REPEATABLE READ or SERIALIZABLE a
                serialization error, where another section committed since the transaction began:
                begin it again.

        Cancellation: as of any statement of the connection; roll back.
        Source: Kleppmann, "How to do distributed locking" (2016), on fencing; the claim before the
            first read is this library's.
        """
        grant = to_grant(lease)
        await self._execute_fenced(connection, _CLAIM_SQL, grant)

    async def check(self, connection: object, lease: SupportsFencing) -> None:
        """Hold the claim of this section until the transaction ends, if its token still stands.

        One statement, two where it is refused. For each later transaction of a section, before
        its first read. A newer claim waits for the transaction's end, so checks of one section
        run one after the other, too.

        Args:
            connection: In a transaction.
            lease: The one that claimed.

        Raises:
            StaleFenceError: Another token is stored, or none.
            RuntimeError, TypeError, ValueError, Exception: As of `claim`.

        Cancellation: as of any statement of the connection; roll back.
        """
        grant = to_grant(lease)
        await self._execute_fenced(connection, _CHECK_SQL, grant)

    async def claim_once(self, connection: object, name: str) -> bool:
        """Whether this is the first claim of *name* ever: a task's id, to do the task once.

        One statement. It stands or falls with the transaction, so put the work into the same one; a
        second claim waits for the first one's transaction. Needs no lock.

        Args:
            connection: In a transaction.
            name: 1 to 512 UTF-8 bytes.

        Returns:
            True for the first that commits, False for all others.

        Raises:
            RuntimeError, TypeError, ValueError, Exception: As of `claim`.

        Cancellation: as of any statement of the connection; roll back.
        """
        adapter = await self._get_adapter(connection, validate_name(name))
        return await self._execute(adapter, _CLAIM_ONCE_SQL, name) is not None

    async def _execute_fenced(self, connection: object, statement: str, grant: Grant) -> None:
        adapter = await self._get_adapter(connection, grant.name)
        if await self._execute(adapter, statement, grant.name, grant.fencing_token) is None:
            stored = await self._execute(adapter, _SELECT_TOKEN_SQL, grant.name)
            raise StaleFenceError(
                name=grant.name,
                fencing_token=grant.fencing_token,
                stored_token=None if stored is None else int(stored[0]),
            )

    async def _get_adapter(self, connection: object, name: str) -> SqlAdapter:
        if "\0" in name:  # PostgreSQL's TEXT cannot hold it.
            raise ValueError(f"name must not contain NUL in a SQL database; got {name!r}")
        adapter = await create_sql_adapter(connection)
        if not adapter.is_transactional():
            raise RuntimeError(_NO_TRANSACTION_MESSAGE)
        return adapter

    async def _execute(self, adapter: SqlAdapter, statement: str, *parameters: Any) -> Row:
        row = await adapter.fetch_one(
            statement.format(*adapter.placeholders, **self._tables), parameters
        )
        if not adapter.in_transaction():
            # A mode that could not be seen before; better said late than never.
            raise RuntimeError(_NO_TRANSACTION_MESSAGE)
        return row


_NO_TRANSACTION_MESSAGE: Final = (
    "The connection is in autocommit mode; open a transaction first, because "
    "a fence only protects statements in the same transaction"
)


def _quote_identifier(table: str) -> str:
    return ".".join(f'"{part}"' for part in table.split("."))
