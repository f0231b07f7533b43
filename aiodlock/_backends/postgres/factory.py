"""From a URL to the store."""

from __future__ import annotations

from ..._core.backend import Opener, Store

try:
    from .backend import PostgresStore
    from .connection import Database
except ModuleNotFoundError as missing:
    raise RuntimeError("PostgreSQL needs asyncpg: pip install 'aiodlock[postgres]'") from missing


def of_url(url: str) -> Opener:
    """What opens the store in the database at *url*."""
    return _Postgres(Database(url))


class _Postgres(Opener):
    def __init__(self, database: Database) -> None:
        self._database = database

    @property
    def address(self) -> str:
        return self._database.address

    def open(self, *, prefix: str, client_id: str, request_timeout: float) -> Store:
        return PostgresStore(
            self._database, prefix=prefix, client_id=client_id, request_timeout=request_timeout
        )
