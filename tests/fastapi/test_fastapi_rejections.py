"""A rejected request does not keep its lock, and an app does not start with an ignored lock."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any

import pytest
import uvicorn
from fastapi import APIRouter, Depends, FastAPI, Header, Path, Request, WebSocket
from fastapi.exceptions import RequestValidationError
from fastapi.testclient import TestClient
from starlette.types import Message
from uvicorn.lifespan.on import LifespanOn

from aiodlock import Lease, LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import PassThroughMiddleware, asgi_client, create_app
from tests.fastapi.fastapi_exchanges import Exchange


class WatchingExchange(Exchange):
    """Notes whether lock "a" is held when the response starts."""

    def __init__(self, locks: LockClient, **scope: Any) -> None:
        super().__init__(**scope)
        self._locks = locks

    async def _send(self, message: Message) -> None:
        if not self.messages:
            self.was_held = (await self._locks.lock("a").inspect()).held
        await super()._send(message)


async def get_user(x_key: Annotated[str, Header()]) -> None: ...


async def do_nothing() -> None: ...


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("endpoint", [do_nothing, partial(do_nothing)], ids=["plain", "partial"])
async def test_rejected_request_releases_after_its_dependencies_and_before_its_response(
    locks: LockClient, endpoint: Any, is_wrapped: bool
) -> None:
    app, exchange, events = create_app(locks), WatchingExchange(locks), []
    if is_wrapped:
        app.add_middleware(PassThroughMiddleware)

    async def get_session() -> AsyncIterator[None]:
        try:
            yield
        finally:
            events.append((await locks.lock("a").inspect()).held)

    app.get("/", dependencies=[Depends(get_session), Depends(get_user), Locked("a")])(endpoint)
    await exchange.run(app)
    assert exchange.messages[0]["status"] == 422
    assert events == [True]
    assert not exchange.was_held


async def test_invalid_name_of_a_second_lock_releases_the_first(locks: LockClient) -> None:
    app, exchange = create_app(locks), WatchingExchange(locks, path="/" + "x" * 600)
    app.get("/{item}", dependencies=[Locked("a"), Locked("b:{item}")])(do_nothing)
    await exchange.run(app)
    assert exchange.messages[0]["status"] == 422
    assert not exchange.was_held


async def test_rejected_websocket_releases_before_it_closes(locks: LockClient) -> None:
    app, exchange = create_app(locks), WatchingExchange(locks, type="websocket")

    @app.websocket("/", dependencies=[Depends(get_user), Locked("a")])
    async def endpoint(socket: WebSocket) -> None: ...

    await exchange.run(app)
    assert exchange.messages[0]["type"] == "websocket.close"
    assert not exchange.was_held


async def test_handlers_own_validation_error_keeps_the_lock(locks: LockClient) -> None:
    """A middleware may still commit what the handler wrote."""
    app, exchange = create_app(locks), WatchingExchange(locks)

    @app.get("/", dependencies=[Locked("a")])
    async def endpoint() -> None:
        raise RequestValidationError([])

    await exchange.run(app)
    assert exchange.messages[0]["status"] == 422
    assert exchange.was_held


async def test_rejected_subrequest_releases_only_its_own_share_of_a_lock(locks: LockClient) -> None:
    app, exchange = create_app(locks), WatchingExchange(locks)
    lock = Locked("a", reentrant=True)
    app.get("/inner", dependencies=[Depends(get_user), lock])(do_nothing)

    async def discard(message: Message) -> None: ...

    @app.get("/", dependencies=[lock])
    async def endpoint(request: Request) -> None:
        await app({**request.scope, "path": "/inner"}, request.receive, discard)

    async with locks.lock("a", reentrant=True) as lease:
        await exchange.run(app)
        assert exchange.was_held
        assert lease.is_held


# Ignored markers

type FirstLease = Annotated[Lease, Locked("a")]
IGNORED = {
    "two locks": Annotated[Lease, Locked("a"), Locked("b")],
    "path": Annotated[int, Locked("a"), Path()],
    "dependency": Annotated[Any, Locked("a"), Depends(do_nothing)],
    "alias": Annotated[FirstLease, Locked("b")],
}


def make_app(locks: LockClient, hint: Any, place: str = "handler") -> FastAPI:
    async def take(item: hint) -> None: ...

    app, router = create_app(locks), APIRouter()
    match place:
        case "handler":
            app.get("/{item}")(take)
        case "included":
            router.get("/")(do_nothing)
            app.include_router(router, prefix="/{item}", dependencies=[Depends(take)])
        case "websocket":
            router.websocket("/{item}")(take)
            app.include_router(router)
        case "list":
            app.get("/{item}", dependencies=[hint])(do_nothing)
        case "mounted":
            app.mount("/inner", make_app(locks, hint))
    return app


@pytest.mark.parametrize(
    ("case", "place"),
    [
        *((case, "handler") for case in IGNORED),
        *(("two locks", place) for place in ("included", "websocket", "list", "mounted")),
    ],
)
def test_app_with_an_ignored_lock_does_not_start(case: str, place: str) -> None:
    app = make_app(LockClient.from_url("memory://"), IGNORED[case], place)
    with pytest.raises(TypeError, match=r"'/\{item\}'.* would lock nothing"), TestClient(app):
        pass


async def test_uvicorn_exits_instead_of_serving_an_ignored_lock(locks: LockClient) -> None:
    lifespan = LifespanOn(uvicorn.Config(make_app(locks, IGNORED["path"]), log_config=None))
    await lifespan.startup()
    assert lifespan.should_exit


async def test_ignored_lock_fails_a_request_if_there_is_no_startup(locks: LockClient) -> None:
    async with asgi_client(make_app(locks, IGNORED["path"])) as client:
        with pytest.raises(TypeError, match="its own parameter"):
            await client.get("/1")


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[Lease, Locked("a"), Locked("a")],
        Annotated[Lease, Locked("a"), "a comment"],
        Annotated[Any, Depends(do_nothing), Locked("a")],
    ],
    ids=["repeated", "comment", "last"],
)
async def test_lock_that_takes_effect_is_accepted(locks: LockClient, hint: Any) -> None:
    exchange = WatchingExchange(locks, path="/1")
    app = make_app(locks, hint)
    app.mount("/old/prefix", app)  # The check must not follow this cycle forever.
    await exchange.run(app)
    assert exchange.was_held


def test_alias_that_only_a_type_checker_can_evaluate_does_not_stop_the_app():
    class Repository: ...  # As if it were generic only in its stubs.

    type Users = Repository[int]
    app = create_app(LockClient.from_url("memory://"))

    @app.get("/")
    async def handler(users: Annotated[Users, Depends(do_nothing)]): ...

    with TestClient(app) as client:
        assert client.get("/").status_code == 200


def test_class_that_a_test_has_replaced_does_not_stop_the_app(monkeypatch):
    app = create_app(LockClient.from_url("memory://"))

    @app.get("/")
    async def handler(mailer: "Annotated[WatchingExchange | None, Depends(do_nothing)]"): ...  # noqa: UP037

    monkeypatch.setitem(globals(), "WatchingExchange", lambda: None)
    with TestClient(app) as client:
        assert client.get("/").status_code == 200


def test_ignored_lock_is_found_in_a_mounted_router():
    app, router = create_app(LockClient.from_url("memory://")), APIRouter()

    @router.get("/")
    async def handler(lease: Annotated[Lease, Locked("a"), Locked("b")]): ...

    app.mount("/inner", router)
    with pytest.raises(TypeError, match="would lock nothing"):
        TestClient(app).get("/inner/")


async def test_rolling_deployment_can_take_the_old_and_the_new_name_of_a_time(locks):
    def get_slot(at: datetime) -> str:
        return f"slot-v2:{at.astimezone(UTC)}"

    async def book(at: datetime): ...

    app = create_app(locks)
    both = [Locked("slot:{at!s}", wait_timeout=0), Locked(get_slot, wait_timeout=0)]
    app.post("/{at}", dependencies=both)(book)
    async with asgi_client(app) as http:
        for name in ("slot:2027-03-01 10:00:00+02:00", "slot-v2:2027-03-01 08:00:00+00:00"):
            async with locks.lock(name):
                assert (await http.post("/2027-03-01T10:00:00+02:00")).status_code == 423
        assert (await http.post("/2027-03-01T10:00:00+02:00")).status_code == 200
