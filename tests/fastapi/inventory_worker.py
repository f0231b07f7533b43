"""The app for the inventory test. Each route declares its lock and its session in another way.

It reads two environment variables: DATABASE_URL and LOCK_SERVER.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

from fastapi import APIRouter, Depends
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from aiodlock import LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import create_app

READ = text("SELECT stock FROM item WHERE id = :id")
WRITE = text("UPDATE item SET stock = :stock WHERE id = :id")
LOCK = Locked("item:{item_id}", wait_timeout=120)

app = create_app(LockClient.from_url(os.environ["LOCK_SERVER"], request_timeout=30))
url = make_url(os.environ["DATABASE_URL"])
async_engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
blocking_engine = create_engine(url.set(drivername="postgresql+psycopg"))


async def get_async_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(async_engine) as session:
        yield session
        await session.commit()


def get_blocking_session() -> Iterator[Session]:
    with Session(blocking_engine) as session:
        yield session
        session.commit()


def buy(item_id: int, session: Session) -> dict[str, int]:
    stock = session.scalar(READ, {"id": item_id})
    if stock:
        session.execute(WRITE, {"id": item_id, "stock": stock - 1})
    return {"sold": bool(stock), "pid": os.getpid()}


def make_handler(kind: str, first: Any, second: Any) -> Callable[..., Any]:
    """Return a handler with two parameters, of which one is the session."""

    async def async_handler(item_id: int, a: Any = first, b: Any = second) -> dict[str, int]:
        session = a if isinstance(a, AsyncSession) else b
        return await session.run_sync(lambda blocking: buy(item_id, blocking))

    def blocking_handler(item_id: int, a: Any = first, b: Any = second) -> dict[str, int]:
        return buy(item_id, a if isinstance(a, Session) else b)

    return async_handler if kind == "async" else blocking_handler


app.post("/async/unlocked/{item_id}")(make_handler("async", *[Depends(get_async_session)] * 2))
for kind, get_session in (("async", get_async_session), ("blocking", get_blocking_session)):
    session = Depends(get_session)
    without_lock = make_handler(kind, session, session)
    for order, both in (("lock-first", [LOCK, session]), ("session-first", [session, LOCK])):
        app.post(f"/{kind}/{order}/parameter/{{item_id}}")(make_handler(kind, *both))
        app.post(f"/{kind}/{order}/route/{{item_id}}", dependencies=both)(without_lock)
        router = APIRouter(dependencies=both)
        router.post(f"/{kind}/{order}/router/{{item_id}}")(without_lock)
        app.include_router(router)
