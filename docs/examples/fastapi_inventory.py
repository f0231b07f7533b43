"""Sell an item from several instances of a FastAPI service without overselling it.

This program starts two instances and sends them more concurrent purchases than there is stock. The
data is in a temporary SQLite database.

Usage:

    pip install "path/to/aiodlock[fastapi,embedded]" uvicorn "sqlalchemy[asyncio]" aiosqlite
    python fastapi_inventory.py
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from aiodlock import LockClient
from aiodlock.fastapi import Locked, install
from aiodlock.testing import lock_server

locks = LockClient.from_url(os.environ.get("AIODLOCK_URL", "redis://localhost:6379"), ttl=10)
engine = create_async_engine(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///shop.db"))


class Base(DeclarativeBase):
    """The base class of the models."""


class Item(Base):
    """An item for sale."""

    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    stock: Mapped[int]


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with locks:
        # The lock comes before the transaction, so it is released after the commit.
        async with locks.lock("setup"), AsyncSession(engine) as session, session.begin():
            await session.run_sync(lambda s: Base.metadata.create_all(s.connection()))
            if await session.get(Item, 1) is None:
                session.add(Item(id=1, stock=5))
        yield
    await engine.dispose()


async def get_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(engine) as session:
        yield session
        await session.commit()  # 4. Commit. Only then is the lock released (5).


# With scope="function", the session commits before the response reports success.
Session = Annotated[AsyncSession, Depends(get_session, scope="function")]

app = FastAPI(lifespan=lifespan)
install(app, locks)


@app.post(
    "/items/{item_id}/buy",
    dependencies=[Locked("item:{item_id}", wait_timeout=30)],  # 1. Acquire.
)
async def buy(item_id: int, session: Session) -> dict[str, int]:
    item = await session.get(Item, item_id)  # 2. Read.
    if item is None or item.stock == 0:
        raise HTTPException(410, "Sold out")
    item.stock -= 1  # 3. Write.
    return {"process": os.getpid(), "stock": item.stock}


# Demo code: start two instances and send requests to both.


def start_instance(env: dict[str, str]) -> tuple[subprocess.Popen[bytes], int]:
    """Return a new server process and its port. Early requests wait in the socket backlog."""
    listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        process = subprocess.Popen(
            [
                *(sys.executable, "-m", "uvicorn", "fastapi_inventory:app"),
                *("--fd", str(listener.fileno()), "--log-level", "warning"),
            ],
            cwd=Path(__file__).parent,
            env=os.environ | env,
            pass_fds=[listener.fileno()],
        )
        return process, listener.getsockname()[1]


def post_purchase(port: int) -> dict[str, int] | None:
    """Return the response, or None if the item is sold out."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/items/1/buy", method="POST")
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return dict(json.load(response))
    except urllib.error.HTTPError as error:
        error.close()
        if error.code != 410:
            raise
        return None


def main() -> None:
    with contextlib.ExitStack() as stack:
        url = os.environ.get("AIODLOCK_URL") or stack.enter_context(lock_server()).url
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        env = {"AIODLOCK_URL": url, "DATABASE_URL": f"sqlite+aiosqlite:///{directory}/shop.db"}
        instances = [start_instance(env) for _ in range(2)]
        for process, _ in instances:
            stack.enter_context(process)
            stack.callback(process.terminate)
        with ThreadPoolExecutor(20) as pool:
            results = list(pool.map(post_purchase, [port for _, port in instances] * 10))
    sales = sorted(filter(None, results), key=lambda sale: -sale["stock"])
    for sale in sales:
        print(f"Process {sale['process']} sold an item, {sale['stock']} left")
    print(f"Sold {len(sales)}, rejected {results.count(None)}")


if __name__ == "__main__":
    main()
