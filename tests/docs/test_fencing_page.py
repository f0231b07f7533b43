"""Follow the fencing page's advice for a session that has several engines."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from aiodlock.fencing import Grant, SqlFence
from tests.support.processes.base import ROOT
from tests.support.servers.sql import sqlalchemy_engine, to_sqlalchemy_url

pytestmark = pytest.mark.realtime


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)


def create_session(routing: str, default: AsyncEngine, accounts: AsyncEngine) -> AsyncSession:
    """Return a session that stores accounts in their own database."""
    if routing == "binds":
        return AsyncSession(default, binds={Account: accounts})

    class RoutingSession(Session):
        def get_bind(self, mapper: Any = None, **_: Any) -> sqlalchemy.Engine:
            is_account = mapper is not None and issubclass(mapper.class_, Account)
            return accounts.sync_engine if is_account else default.sync_engine

    return AsyncSession(sync_session_class=RoutingSession)


async def count_rows(engine: AsyncEngine, table: str) -> Any:
    async with engine.connect() as connection:
        return await connection.scalar(sqlalchemy.text(f"SELECT count(*) FROM {table}"))


@pytest.mark.parametrize("follows_advice", [True, False])
@pytest.mark.parametrize("routing", ["binds", "get_bind"])
async def test_claim_is_made_in_the_database_of_the_data_only_as_advised(
    tmp_path: Path, routing: str, follows_advice: bool
) -> None:
    page = (ROOT / "docs/primitives/fencing-tokens.md").read_text("utf-8")
    (advice,) = re.findall(r"`await (session\.connection\(.+?)`", page)
    fence = SqlFence()
    async with (
        sqlalchemy_engine(to_sqlalchemy_url(f"{tmp_path}/default.db")) as default,
        sqlalchemy_engine(to_sqlalchemy_url(f"{tmp_path}/accounts.db")) as accounts,
    ):
        for engine in (default, accounts):
            async with engine.begin() as connection:
                await fence.create_tables(connection)
                await connection.run_sync(Base.metadata.create_all)

        async with create_session(routing, default, accounts) as session, session.begin():
            target = await eval(advice) if follows_advice else session
            await fence.claim(target, Grant("account:1", 1))
            session.add(Account(id=1))

        assert await count_rows(accounts, "account") == 1
        assert await count_rows(accounts, "aiodlock_fence") == int(follows_advice)
        assert await count_rows(default, "aiodlock_fence") == int(not follows_advice)
