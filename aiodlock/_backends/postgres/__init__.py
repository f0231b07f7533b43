"""Leases in tables of PostgreSQL. The rules are in `sql/`; begin to read at `entry.sql`."""

from __future__ import annotations

from importlib import resources


def build_setup_sql() -> str:
    """What makes the tables and functions, however often it is run. It needs no driver.

    It is one statement, for many tools send no more at a time. Nothing in it may look like a
    placeholder to them: no percent sign, no colon before a word.
    """
    folder = resources.files(__name__) / "sql"
    files = ("tables", "queue", "shared", "lock", "entry")
    definitions = "\n".join((folder / f"{file}.sql").read_text("utf-8") for file in files)
    return (folder / "setup.sql").read_text("utf-8").format(definitions=definitions).rstrip()
