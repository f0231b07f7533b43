"""`Locked` holds a permit or a read-write lock with the guarantees of an exclusive lock."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from typing import Annotated, Any

import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Response
from fastapi.responses import StreamingResponse
from redis.asyncio import Redis
from starlette.types import Message

from aiodlock import Lease, Lock, LockClient, LockTimeoutError, UnsupportedFeatureError
from aiodlock.fastapi import Locked
from aiodlock.testing import lose_lease
from tests.conftest import MakeClient
from tests.fastapi.fastapi_apps import asgi_client, create_app, get
from tests.fastapi.fastapi_exchanges import Exchange, SlowExchange
from tests.fastapi.fastapi_transactions import Counter, post_concurrently, raises_deadlock
from tests.support.redis.keys import leftover_keys
from tests.support.timing import approx_s

KINDS: dict[str, dict[str, Any]] = {
    "permit": {"permits": 3},
    "read": {"access": "read"},
    "write": {"access": "write"},
}
every_kind = pytest.mark.parametrize("kind", KINDS)


def make_lock(locks: LockClient, kind: str) -> Lock:
    if kind == "permit":
        return locks.semaphore("item", permits=3)
    return locks.read_lock("item") if kind == "read" else locks.write_lock("item")


async def do_nothing() -> None: ...


@pytest.mark.parametrize("scope", ["request", "function"])
@pytest.mark.parametrize(("kind", "served"), [("permit", 3), ("read", 5), ("write", 1)])
async def test_kind_decides_how_many_requests_run_at_once(
    locks: LockClient, redis: Redis, kind: str, served: int, scope: Any
) -> None:
    app = create_app(locks)

    @app.post("/", dependencies=[Locked("item", wait_timeout=0, scope=scope, **KINDS[kind])])
    async def endpoint() -> None:
        await asyncio.sleep(1)

    assert sorted(await post_concurrently(app, 5)) == [200] * served + [423] * (5 - served)
    assert await leftover_keys(redis) == []


async def test_writer_waits_for_the_streams_of_readers(locks: LockClient) -> None:
    app, events = create_app(locks), []

    @app.get("/{item}", dependencies=[Locked("item:{item}", access="read")])
    async def read(item: int) -> AsyncIterator[str]:
        events.append("read")
        await asyncio.sleep(2)
        yield "row"
        events.append("sent")

    @app.put("/{item}", dependencies=[Locked("item:{item}", access="write")])
    async def write(item: int) -> None:
        events.append("write")

    async with asgi_client(app) as http:
        reads = asyncio.gather(http.get("/1"), http.get("/01"))
        await asyncio.sleep(1)
        await http.put("/001")
        await reads
    assert events == ["read", "read", "sent", "sent", "write"]


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"permits": 2, "access": "read"}, ValueError, "not both"),
        ({"permits": 0}, ValueError, "from 1 to"),
        ({"permits": True}, TypeError, "from 1 to"),
        ({"access": "append"}, ValueError, "'read' or 'write'"),
        ({"access": ["read"]}, ValueError, "'read' or 'write'"),
        ({"permits": 2, "min_hold": 1}, ValueError, "'min_hold' is only for an exclusive"),
        ({"access": "write", "min_hold": 1}, ValueError, "'min_hold' is only for an exclusive"),
        ({"access": "read", "reentrant": True}, ValueError, "'reentrant' is only for"),
        ({"permits": 2, "ttl": 0}, ValueError, "ttl"),
    ],
)
def test_invalid_options_fail_at_the_declaration(
    options: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=message):
        Locked("item", **options)


@every_kind
async def test_backend_without_the_primitive_gives_its_usual_error(
    make_client: MakeClient, kind: str
) -> None:
    app = create_app(make_client(plain_keys=True))
    app.get("/", dependencies=[Locked("item", **KINDS[kind])])(do_nothing)
    with pytest.raises(UnsupportedFeatureError, match="not supported by this backend"):
        await get(app, "/")


@every_kind
@pytest.mark.parametrize("is_noticed", [False, True])
async def test_loss_gives_409_and_a_rollback(
    locks: LockClient, make_client: MakeClient, kind: str, is_noticed: bool
) -> None:
    app, counter = create_app(locks), Counter()

    @app.post("/", dependencies=[Depends(counter.session), Locked("item", **KINDS[kind])])
    async def endpoint() -> None:
        if is_noticed:
            await lose_lease(locks, "item")
            await asyncio.sleep(1)
            pytest.fail("the handler was not cancelled")
        await make_lock(make_client(), kind).break_lock()

    assert await post_concurrently(app) == [409]
    assert counter.outcomes == ["rollback"]


@every_kind
async def test_stalled_client_keeps_the_lock_for_one_ttl(locks: LockClient, kind: str) -> None:
    class StalledExchange(Exchange):
        async def _send(self, message: Message) -> None:
            await asyncio.sleep(1000)

    app = create_app(locks)
    app.get("/", dependencies=[Locked("item", ttl=10, **KINDS[kind])])(do_nothing)
    started_at = time.monotonic()
    with pytest.raises(TimeoutError):
        await StalledExchange().run(app)
    assert time.monotonic() - started_at == approx_s(10)
    assert not (await make_lock(locks, kind).inspect()).held


@every_kind
async def test_interrupted_stream_cleans_up_under_the_lock(locks: LockClient, kind: str) -> None:
    app, events = create_app(locks), []

    async def rows() -> AsyncIterator[str]:
        try:
            yield "row"
        finally:
            await asyncio.sleep(1)
            events.append((await make_lock(locks, kind).inspect()).held)

    @app.get("/", dependencies=[Locked("item", **KINDS[kind])])
    async def export() -> Response:
        return StreamingResponse(rows())

    await SlowExchange().run(app)
    assert events == [True]


@every_kind
async def test_equal_declarations_share_a_lease(locks: LockClient, kind: str) -> None:
    app, options = create_app(locks), KINDS[kind]

    @app.post("/", dependencies=[Locked("item", **options)])
    async def endpoint(lease: Annotated[Lease, Locked("item", **options)]) -> None:
        assert len((await make_lock(locks, kind).inspect()).holders) == 1

    assert await post_concurrently(app) == [200]


@pytest.mark.parametrize(("first", "second"), list(itertools.product([*KINDS, "plain"], repeat=2)))
async def test_two_different_declarations_of_one_name_are_a_deadlock(
    locks: LockClient, redis: Redis, first: str, second: str
) -> None:
    """Even two permits or two readers: other requests can take the rest, or queue in between."""
    app = create_app(locks)
    both = [Locked("item", **KINDS.get(first, {})), Locked("item", ttl=9, **KINDS.get(second, {}))]
    app.get("/", dependencies=both)(do_nothing)
    with pytest.raises(RuntimeError, match="Deadlock: this request already holds"):
        await get(app, "/")
    assert await leftover_keys(redis) == []


def make_app_that_awaits_a_task(
    locks: LockClient, options: dict[str, Any], lock: Lock, wait_timeout: float | None
) -> FastAPI:
    async def work() -> None:
        async with lock.acquire(wait_timeout=wait_timeout):
            pass

    async def run_task() -> None:
        async with asyncio.timeout(60):
            await asyncio.create_task(work())

    app = create_app(locks)

    @app.get("/", dependencies=[Locked("item", **options)])
    async def endpoint(tasks: BackgroundTasks) -> None:
        tasks.add_task(run_task)

    return app


@pytest.mark.parametrize("wait_timeout", [None, 2])
@pytest.mark.parametrize(
    ("held", "wanted"), [("read", "write"), ("write", "read"), ("write", "write"), ("one", "one")]
)
async def test_task_that_waits_for_its_own_request_gets_a_deadlock_error(
    locks: LockClient, held: str, wanted: str, wait_timeout: float | None
) -> None:
    lock = locks.semaphore("item", permits=1) if wanted == "one" else make_lock(locks, wanted)
    app = make_app_that_awaits_a_task(locks, KINDS.get(held, {"permits": 1}), lock, wait_timeout)
    with raises_deadlock():
        await get(app, "/")


@pytest.mark.parametrize("wait_timeout", [None, 2])
async def test_task_may_wait_for_a_permit_that_another_holder_will_free(
    locks: LockClient, wait_timeout: float | None
) -> None:
    """The other leases are shorter and longer, so that a refusal may name any of the holders."""

    async def hold(ttl: float) -> None:
        async with locks.semaphore("item", permits=3, ttl=ttl):
            await asyncio.sleep(5)

    for ttl in (10, 100):
        app = make_app_that_awaits_a_task(
            locks, KINDS["permit"], make_lock(locks, "permit"), wait_timeout
        )
        others = asyncio.gather(hold(ttl), hold(ttl))
        await asyncio.sleep(1)
        (outcome,) = await asyncio.gather(get(app, "/"), return_exceptions=True)
        await others
        assert outcome is None if wait_timeout is None else is_timeout(outcome)


def is_timeout(error: Any) -> bool:
    """Starlette wraps an error that has a handler, but comes after the response."""
    return isinstance(error.__cause__ or error, LockTimeoutError)


@pytest.mark.parametrize("wait_timeout", [None, 2])
async def test_task_that_waits_to_write_beside_other_readers_gets_a_deadlock_error(
    locks: LockClient, make_client: MakeClient, wait_timeout: float | None
) -> None:
    app = make_app_that_awaits_a_task(locks, KINDS["read"], locks.write_lock("item"), wait_timeout)
    other = make_client()
    async with other.read_lock("item", ttl=10), other.read_lock("item", ttl=100):
        with raises_deadlock():
            await get(app, "/")
