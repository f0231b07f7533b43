"""Sell an item from several instances of a FastAPI service without overselling it.

This program starts two instances and sends them more concurrent purchases than there is stock. The
data is in a temporary SQLite database.

Usage:

    pip install "path/to/aiodlock[fastapi,embedded]" uvicorn "sqlalchemy[asyncio]" aiosqlite
    python fastapi_inventory.py
"""

import contextlib
import hashlib
import json
import os
import secrets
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
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from sqlalchemy import String, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from aiodlock import Lease, LockClient
from aiodlock.fastapi import Locked, install
from aiodlock.fencing import SqlFence
from aiodlock.testing import lock_server

locks = LockClient.from_url(os.environ.get("AIODLOCK_URL", "redis://localhost:6379"), ttl=10)
engine = create_async_engine(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///shop.db"))
Session = async_sessionmaker(engine)
fence = SqlFence()


class Base(DeclarativeBase):
    """The base class of the models."""


class Item(Base):
    """An item for sale."""

    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    stock: Mapped[int]


class Customer(Base):
    """A customer, who authenticates with an API token."""

    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    token_hash: Mapped[str] = mapped_column(String(64), unique=True)


class Receipt(Base):
    """The record of one purchase."""

    __tablename__ = "receipt"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int]
    item_id: Mapped[int]


def hash_token(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with locks:
        # The lock comes before the transaction, so it is released after the commit.
        async with locks.lock("setup"), Session.begin() as session:
            await session.run_sync(lambda s: Base.metadata.create_all(s.connection()))
            await fence.create_tables(session)
            if await session.get(Item, 1) is None:
                session.add(Item(id=1, stock=5))
                session.add(Customer(id=1, token_hash=hash_token(os.environ["API_TOKEN"])))
        yield
    await engine.dispose()


async def authenticate(
    bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())],
) -> int:
    """Return the ID of the customer who sent the request."""
    query = select(Customer.id).where(Customer.token_hash == hash_token(bearer.credentials))
    # A session from a dependency would keep its connection while the request waits for the lock.
    async with Session() as session:
        customer_id = await session.scalar(query)
    if customer_id is None:
        raise HTTPException(401, "Invalid token", headers={"WWW-Authenticate": "Bearer"})
    return customer_id


app = FastAPI(lifespan=lifespan)
install(app, locks)


@app.post("/items/{item_id}/buy")
async def buy(
    item_id: int,
    customer_id: Annotated[int, Depends(authenticate)],
    lease: Annotated[Lease, Locked("item:{item_id}", wait_timeout=30)],  # 1. Acquire.
) -> dict[str, int]:
    async with Session.begin() as session:
        await fence.claim(session, lease)  # 2. Claim the fence.
        item = await session.get(Item, item_id)  # 3. Read.
        if item is None or item.stock == 0:
            raise HTTPException(410, "Sold out")
        item.stock -= 1  # 4. Write.
        session.add(Receipt(customer_id=customer_id, item_id=item_id))
        # 5. Leaving the block commits. The lock is released after the response.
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
    request.add_header("Authorization", f"Bearer {os.environ['API_TOKEN']}")
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return dict(json.load(response))
    except urllib.error.HTTPError as error:
        error.close()
        if error.code != 410:
            raise
        return None


def main() -> None:
    os.environ["API_TOKEN"] = secrets.token_urlsafe()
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
