"""The FastAPI door: names, outcomes as statuses, scopes, and requests that end before their time.

Every app is served by a real uvicorn, every lock is on a real server. Timeouts and the watchdog
are tested on the virtual clock, in test_fastapi_timing.py.
"""

# Without `from __future__ import annotations`: FastAPI has to see the types of inner functions.

import asyncio
import enum
import importlib
import inspect
import logging
import pathlib
import re
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from typing import Annotated, Any, Literal

import fastapi
import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Path, Request
from fastapi.responses import JSONResponse, StreamingResponse
from fastapi.testclient import TestClient
from pydantic import AfterValidator
from redis import Redis as BlockingRedis
from redis.asyncio import Redis
from starlette.responses import Response
from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocketDisconnect

from aiodlock import Backoff, Lease, LeaseLostError, LockClient, LockTimeout
from aiodlock.fastapi import Locked, install
from aiodlock.fencing import Grant, RedisFence
from aiodlock.testing import LockServer
from tests.conftest import MakeClient
from tests.integrations import fastapi_apps
from tests.integrations.fastapi_apps import (
    INVOICE_42_KEY,
    GatedHandler,
    InvoiceLease,
    RunningApp,
    UvicornProcess,
    asgi_client,
    create_app,
    make_invoice_app,
    make_streaming_app,
    serve_app,
)
from tests.support.polling import wait_until
from tests.support.redis.keys import leftover_keys
from tests.support.servers import redis as redis_servers

pytestmark = pytest.mark.realtime


@pytest.fixture
def work() -> GatedHandler:
    return GatedHandler()


@pytest.fixture
def app(make_client: MakeClient, work: GatedHandler) -> FastAPI:
    return make_invoice_app(make_client(), work)


@pytest.fixture
async def site(app: FastAPI) -> AsyncIterator[RunningApp]:
    async with serve_app(app) as made:
        yield made


async def _is_free(redis: Redis) -> bool:
    return await leftover_keys(redis) == []


async def force_lease_loss(redis: Redis, lease: Lease) -> None:
    """Delete the lock, and make its holder notice without waiting for the watchdog."""
    await redis.delete(INVOICE_42_KEY)
    with pytest.raises(LeaseLostError):
        await lease.extend()


# What is locked.


async def test_requests_for_other_names_run_side_by_side_and_for_one_in_turn(
    site: RunningApp, work: GatedHandler
) -> None:
    """Case 112."""
    requests = [site.start_request(f"/invoices/{number}") for number in (1, 2, 1, 2)]
    await wait_until(lambda: len(work.started) == 2)
    assert sorted(work.started) == ["invoice:1", "invoice:2"]
    work.gate.set()
    answers = [answer.json() for answer in await asyncio.gather(*requests)]
    assert answers == ["invoice:1", "invoice:2", "invoice:1", "invoice:2"]
    assert len(work.started) == 4


def make_echo_handler(name: str | Callable[..., Any], **parameters: Any) -> Callable[..., str]:
    """A handler with parameters of these types that answers with the name of its lock."""

    def handler(**values: Any) -> str:
        return str(values["lease"].name)

    parameters["lease"] = Annotated[Lease, Locked(name)]
    signature = inspect.Signature(
        [
            inspect.Parameter(parameter, inspect.Parameter.KEYWORD_ONLY, annotation=hint)
            for parameter, hint in parameters.items()
        ]
    )
    handler.__signature__ = signature  # type: ignore[attr-defined]
    return handler


class ReportType(enum.StrEnum):
    daily = "daily"


def _lower(text: str) -> str:
    return text.lower()


def _get_invoice_id(invoice_id: int) -> int:
    return invoice_id


class Customer:
    def __init__(self, customer_id: int) -> None:
        self.customer_id = customer_id


Number = Annotated[int, Path(ge=1)]


def _handler_with_default(lease: Annotated[Lease, Locked("n:{id}")], id: int = Path()) -> str:
    return lease.name


def _handler_with_str_id(id: "Number", lease: "Annotated[Lease, Locked('n:{id}')]") -> "Nowhere":  # type: ignore[name-defined] # noqa: F821
    return lease.name


SAMPLE_UUID = "6B1B3D4C-0000-4000-8000-00000000000A"


@pytest.mark.parametrize(
    ("path", "handler", "asked", "expected"),
    [
        ("/{id}", make_echo_handler("n:{id}", id=int), "/042", "n:42"),
        ("/{id}", _handler_with_default, "/042", "n:42"),
        (
            "/{id}",
            make_echo_handler("n:{id}", number=Annotated[int, Path(alias="id")]),
            "/042",
            "n:42",
        ),
        (
            "/{id}",
            make_echo_handler("n:{id}", id=uuid.UUID),
            f"/{SAMPLE_UUID}",
            f"n:{SAMPLE_UUID.lower()}",
        ),
        ("/{id}", make_echo_handler("n:{id}", id=ReportType), "/daily", "n:daily"),
        (
            "/{id}",
            make_echo_handler("n:{id}", id=Annotated[str, AfterValidator(_lower)]),
            "/ABC",
            "n:abc",
        ),
        ("/{id}", make_echo_handler("n:{id.version}", id=uuid.UUID), f"/{SAMPLE_UUID}", "n:4"),
        (
            "/{invoice_id}",
            make_echo_handler(
                "n:{invoice_id}", by_function=Annotated[int, Depends(_get_invoice_id)]
            ),
            *("/042", "n:42"),
        ),
        (
            "/{customer_id}",
            make_echo_handler("n:{customer_id}", by_class=Annotated[Customer, Depends()]),
            *("/042", "n:42"),
        ),
        ("/{id}", make_echo_handler("n:{id}"), "/042", "n:042"),
        ("/{id:int}", make_echo_handler("n:{id}"), "/042", "n:42"),
        ("/{id:path}", make_echo_handler("n:{id}"), "/a/b%20%7B", "n:a/b {"),
        ("/{id}", make_echo_handler("n:{id}", id=inspect.Parameter.empty), "/042", "n:042"),
        ("/{id}", _handler_with_str_id, "/042", "n:42"),
        ("/{connection}/{name}", make_echo_handler("n:{connection}:{name}"), "/a/042", "n:a:042"),
        ("/{id}", make_echo_handler("nightly", id=int), "/042", "nightly"),
    ],
)
async def test_name_is_made_from_what_the_route_reads_in_its_path(
    app: FastAPI, path: str, handler: Callable[..., Any], asked: str, expected: str
) -> None:
    """Two spellings of one value are one lock: else two requests would work on one invoice."""
    app.get(path, response_model=None)(handler)
    async with asgi_client(app) as client:
        assert (await client.get(asked)).json() == expected


def _name_from_query(invoice: Annotated[int, fastapi.Query()]) -> str:
    return f"invoice:{invoice}"


async def _name_from_header(idempotency_key: Annotated[str, fastapi.Header()]) -> str:
    return f"payment:{idempotency_key}"


def _name_from_body(invoice: Annotated[dict[str, int], fastapi.Body()]) -> str:
    return f"invoice:{invoice['id']}"


def _get_user(authorization: Annotated[str, fastapi.Header()]) -> str:
    return authorization.removeprefix("Bearer ")


async def _name_from_user(name: Annotated[str, Depends(_get_user)]) -> AsyncIterator[str]:
    yield f"user:{name}"


@pytest.mark.parametrize(
    ("name_of", "request_parts", "expected"),
    [
        (_name_from_query, {"params": {"invoice": "042"}}, "invoice:42"),
        (_name_from_header, {"headers": {"Idempotency-Key": "abc"}}, "payment:abc"),
        (_name_from_body, {"json": {"id": 42}}, "invoice:42"),
        (_name_from_user, {"headers": {"Authorization": "Bearer ann"}}, "user:ann"),
        (lambda: "fixed", {}, "fixed"),
    ],
)
async def test_name_from_a_dependency_covers_the_rest_of_the_request(
    app: FastAPI, name_of: Callable[..., Any], request_parts: dict[str, Any], expected: str
) -> None:
    app.post("/")(make_echo_handler(name_of))
    async with asgi_client(app) as client:
        assert (await client.post("/", **request_parts)).json() == expected


async def test_lock_of_a_router_is_held_for_each_of_its_routes(app: FastAPI, redis: Redis) -> None:
    """As a dependency without a value, with a field of the prefix."""
    router = fastapi.APIRouter(prefix="/tenants/{tenant}", dependencies=[Locked("tenant:{tenant}")])

    @router.get("/keys")
    async def keys(tenant: str) -> list[str]:
        return await leftover_keys(redis)

    app.include_router(router)
    async with asgi_client(app) as client:
        assert (await client.get("/tenants/7/keys")).json() == ["aiodlock:{tenant:7}"]


async def test_unknown_field_is_named_at_the_first_request(app: FastAPI, redis: Redis) -> None:
    """Never a constant name for all requests: a query parameter is no path parameter either."""
    app.get("/{invoice_id}")(make_echo_handler("i:{invoice_id}:{year}", invoice_id=int, year=int))
    expected = (
        "Template 'i:{invoice_id}:{year}': {year} is not a path parameter of "
        "this route (available: invoice_id)"
    )
    async with asgi_client(app) as client:
        with pytest.raises(ValueError, match=re.escape(expected)):
            await client.get("/42?year=2026")
    assert await redis.keys() == []


@pytest.mark.parametrize(
    ("path", "where"),
    [
        ("/invoices/x", ["path", "invoice_id"]),
        (f"/texts/{'x' * 600}", ["lock"]),
        ("/texts/<Order object at 0x7f12>", ["lock"]),
    ],
)
async def test_path_without_a_name_gets_422(
    app: FastAPI, redis: Redis, path: str, where: list[str]
) -> None:
    """As FastAPI answers it, and before anything is locked."""
    app.get("/texts/{text}")(make_echo_handler("text:{text}", text=str))
    async with asgi_client(app) as client:
        answer = await client.get(path)
    assert (answer.status_code, answer.json()["detail"][0]["loc"]) == (422, where)
    assert await redis.keys() == []


async def test_name_that_is_no_text_is_the_programmers_mistake(app: FastAPI) -> None:
    app.get("/")(make_echo_handler(lambda: None))
    async with asgi_client(app) as client:
        with pytest.raises(TypeError, match="None"):
            await client.get("/")


@pytest.mark.parametrize(
    ("error", "name", "options"),
    [
        (ValueError, "a", {"wait_timeout": None}),
        (ValueError, "a", {"wait_timeout": -1}),
        (ValueError, "a", {"scope": "handler"}),
        (ValueError, "a", {"ttl": 0}),
        (ValueError, "a", {"on_lost": "stop"}),
        (ValueError, "a", {"ttl": 10, "max_hold": 5}),
        (TypeError, "a", {"retry": 0.1}),
        (TypeError, "a", {"timeout": 5}),
        (TypeError, "a", {"locks": "redis://localhost"}),
        (TypeError, 42, {}),
        *((ValueError, name, {}) for name in ("", "a:{}", "a:{0}", "a:{b[0]}", "a:{b")),
    ],
)
def test_dependency_with_a_bad_argument_is_refused_where_it_is_written(
    error: type[Exception], name: Any, options: dict[str, Any]
) -> None:
    """At import, not in a request."""
    with pytest.raises(error):
        Locked(name, **options)


async def test_options_of_a_lock_reach_it(app: FastAPI, redis: Redis) -> None:
    """All that `lock` knows; the ttl is the one that can be seen."""

    @app.get("/")
    async def handler(
        lease: Annotated[
            Lease,
            Locked("a", ttl=700, retry=Backoff(), on_lost="raise", max_hold=900, auto_extend=False),
        ],
    ) -> list[float]:
        return [lease.ttl, await redis.pttl("aiodlock:{a}") / 1000]

    async with asgi_client(app) as client:
        assert (await client.get("/")).json() == [700, pytest.approx(700, abs=30)]


# What comes out.


@pytest.mark.parametrize(
    ("options", "status", "retry_after"),
    [({}, 423, "1"), ({"timeout_status": 409, "retry_after": 7}, 409, "7")],
)
async def test_request_for_a_held_lock_gets_the_status_of_the_app_and_no_secret(
    make_client: MakeClient, options: dict[str, Any], status: int, retry_after: str
) -> None:
    """Who holds, whose owner token begins with that, is nobody else's business."""
    app, other = make_invoice_app(make_client(), **options), make_client(label="secret")
    async with serve_app(app) as site:
        async with other.lock("invoice:42"):
            answer = await site.get("/hasty/42")
        assert (await site.get("/hasty/42")).status_code == 200
    assert (answer.status_code, answer.headers["Retry-After"]) == (status, retry_after)
    assert answer.json() == {"detail": "The resource is locked. Try again later."}


async def test_request_without_a_token_for_the_server_gets_503(server: LockServer) -> None:
    cloud = redis_servers.FlakyCredentialProvider()
    cloud.is_unavailable = True
    async with (
        Redis(port=server.port, credential_provider=cloud) as redis,
        LockClient(redis, request_timeout=0.2) as locks,
        serve_app(make_invoice_app(locks)) as site,
    ):
        assert (await site.get("/hasty/42")).status_code == 503


async def test_request_that_the_server_forbids_gets_500_and_the_log_says_why(
    make_client: MakeClient, server: LockServer, caplog: pytest.LogCaptureFixture
) -> None:
    """A wrong set-up is not the client's business, nor what is missing."""
    async with (
        redis_servers.create_acl_user(server, "+@connection") as blind,
        serve_app(make_invoice_app(make_client(blind.url(server)))) as site,
    ):
        answer = await site.get("/invoices/42")
    assert answer.status_code == 500
    assert answer.json() == {"detail": "The request failed because of an internal lock error."}
    levels = [record.levelno for record in caplog.records if "with status 500" in record.message]
    assert levels == [logging.ERROR]


async def test_request_for_a_key_that_is_no_lock_gets_500(site: RunningApp, redis: Redis) -> None:
    await redis.hset(INVOICE_42_KEY, "a", "b")
    answer = await site.get("/invoices/42")
    assert answer.status_code == 500
    assert "Retry-After" not in answer.headers


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize(("end", "status"), [("done", 200), ("lost", 409), ("closed", 409)])
async def test_request_that_loses_its_lock_is_cancelled_and_gets_409(
    make_client: MakeClient,
    redis: Redis,
    work: GatedHandler,
    is_wrapped: bool,
    end: str,
    status: int,
) -> None:
    """Before the response, in the default scope; also behind middleware, and if we are closed."""
    locks = make_client()
    app = make_invoice_app(locks, work)
    if is_wrapped:
        app.add_middleware(fastapi_apps.PassThroughMiddleware)
    async with serve_app(app) as site:
        request = site.start_request("/invoices/42")
        await wait_until(lambda: work.started)
        assert (await site.get("/hasty/42")).status_code == 423
        if end == "done":
            work.gate.set()
        elif end == "lost":
            await force_lease_loss(redis, work.leases[0])
        else:
            await locks.aclose()
        answer = await request
        assert await leftover_keys(redis) == []
    assert answer.status_code == status
    if end != "done":
        assert answer.json() == {"detail": "The lock was lost while processing the request."}
        assert work.cancelled == ["invoice:42"]


async def test_request_with_a_stale_fence_gets_409(
    app: FastAPI, site: RunningApp, redis: Redis
) -> None:
    """The storage knows of a newer holder: for the caller the lock was lost."""
    fence = RedisFence(redis)

    @app.get("/{invoice_id}")
    async def charge(invoice_id: int, lease: InvoiceLease) -> None:
        await fence.claim(Grant(lease.name, lease.fencing_token + 1))
        await fence.claim(lease)

    answer = await site.get("/42")
    assert answer.status_code == 409
    assert answer.json() == {"detail": "The lock was lost to a newer request."}


@pytest.mark.parametrize("is_lost", [False, True])
async def test_handlers_error_wins(
    app: FastAPI, site: RunningApp, redis: Redis, is_lost: bool
) -> None:
    """Also when its lock is lost besides."""

    @app.get("/{invoice_id}")
    async def charge(invoice_id: int, lease: InvoiceLease) -> None:
        if is_lost:
            await redis.delete(INVOICE_42_KEY)
        raise fastapi.HTTPException(402, "no money")

    answer = await site.get("/42")
    assert (answer.status_code, answer.json()) == (402, {"detail": "no money"})
    assert await leftover_keys(redis) == []


async def test_lock_of_the_handler_is_answered(
    app: FastAPI, site: RunningApp, locks: LockClient
) -> None:
    """The client is in the app's state."""

    @app.get("/")
    async def handler(request: Request) -> None:
        await request.app.state.aiodlock.lock("report").acquire(wait_timeout=0)

    async with locks.lock("report"):
        assert (await site.get("/")).status_code == 423


@pytest.mark.parametrize("when", ["constructor", "before", "after"])
async def test_users_handler_wins(make_client: MakeClient, locks: LockClient, when: str) -> None:
    async def own(request: Request, error: Exception) -> Response:
        assert isinstance(error, LockTimeout)
        return JSONResponse({"busy": error.name}, 429)

    app = FastAPI(exception_handlers={LockTimeout: own} if when == "constructor" else None)
    if when == "before":
        app.add_exception_handler(LockTimeout, own)
    install(app, make_client())
    if when == "after":
        app.add_exception_handler(LockTimeout, own)

    @app.get("/")
    async def handler(lease: Annotated[Lease, Locked("a", wait_timeout=0)]) -> None: ...

    async with serve_app(app) as site, locks.lock("a"):
        answer = await site.get("/")
    assert (answer.status_code, answer.json()) == (429, {"busy": "a"})


# What install says no to, and whose client it is.


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (ValueError, {"timeout_status": 200}),
        (ValueError, {"timeout_status": "423"}),
        (ValueError, {"retry_after": -1}),
        (ValueError, {"retry_after": 0.5}),
        (TypeError, {"locks": "redis://localhost"}),
    ],
)
def test_bad_argument_of_install_fails(error: type[Exception], options: dict[str, Any]) -> None:
    options = {"locks": LockClient.from_url("memory://"), **options}
    with pytest.raises(error, match=r"must be|LockClient"):
        install(FastAPI(), **options)


async def test_install_in_an_app_that_has_started_is_refused(locks: LockClient) -> None:
    """Its handlers would never be asked: every outcome would be a 500."""
    app = FastAPI()
    async with serve_app(app):
        with pytest.raises(RuntimeError, match="before the app starts"):
            install(app, locks)


async def test_second_install_takes_the_place(make_client: MakeClient, locks: LockClient) -> None:
    """As a test does that replaces what the app's own module installed."""
    app = make_invoice_app(make_client(prefix="first:"))
    install(app, locks, timeout_status=409)
    async with serve_app(app) as site, make_client().lock("invoice:42"):
        assert (await site.get("/hasty/42")).status_code == 409


async def test_app_without_install_says_what_to_call(caplog: pytest.LogCaptureFixture) -> None:
    app = FastAPI()
    app.get("/")(make_echo_handler("a"))
    async with serve_app(app) as site:
        assert (await site.get("/")).status_code == 500
    assert "RuntimeError: Call aiodlock.fastapi.install(app, locks) for this app" in caplog.text


async def test_apps_that_share_a_router_have_each_their_own_client(make_client: MakeClient) -> None:
    """A mounted app is one of them: it is asked for its own."""
    outer, inner = create_app(make_client(label="outer")), create_app(make_client(label="inner"))
    router = fastapi.APIRouter()

    @router.get("/who")
    async def who(lease: Annotated[Lease, Locked("a")]) -> str:
        return lease.owner_token.partition(":")[0]

    for app in (inner, outer):
        app.include_router(router)
    outer.mount("/inner", inner)
    async with serve_app(outer) as site:
        answers = [(await site.get(path)).json() for path in ("/who", "/inner/who")]
    await inner.state.aiodlock.aclose()  # a mounted app's lifespan is not run
    assert answers == ["outer", "inner"]


async def test_lock_of_another_client(
    make_client: MakeClient, app: FastAPI, site: RunningApp, redis: Redis
) -> None:
    async with make_client(prefix="other:") as other:

        @app.get("/")
        async def handler(
            here: Annotated[Lease, Locked("a")], there: Annotated[Lease, Locked("a", locks=other)]
        ) -> list[str]:
            return await leftover_keys(redis, "")

        assert (await site.get("/")).json() == ["aiodlock:{a}", "other:{a}"]


def test_fastapi_without_scopes_is_refused_with_a_word(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before 0.121 the lock would be held until after the response, whatever was asked."""

    def depends(dependency: object = None, *, use_cache: bool = True) -> None: ...

    monkeypatch.setattr(fastapi, "Depends", depends)
    monkeypatch.setattr(fastapi, "__version__", "0.120.4")
    monkeypatch.delitem(sys.modules, "aiodlock.fastapi")
    with pytest.raises(ImportError, match=r"FastAPI 0\.121 or newer.*0\.120\.4"):
        importlib.import_module("aiodlock.fastapi")


# Several locks in one request.


async def test_handler_with_two_locks_holds_both_and_gives_back_the_first_if_the_second_is_held(
    app: FastAPI, site: RunningApp, redis: Redis, locks: LockClient
) -> None:
    @app.get("/{source}/to/{target}")
    async def transfer(
        source: int,
        target: int,
        first: Annotated[Lease, Locked("account:{source}", wait_timeout=0)],
        second: Annotated[Lease, Locked("account:{target}", wait_timeout=0)],
    ) -> list[str]:
        return await leftover_keys(redis)

    both = (await site.get("/1/to/2")).json()
    assert both == ["aiodlock:{account:1}", "aiodlock:{account:2}"]
    assert await leftover_keys(redis) == []
    async with locks.lock("account:2"):
        assert (await site.get("/1/to/2")).status_code == 423
        assert await leftover_keys(redis) == ["aiodlock:{account:2}"]


async def test_equal_dependencies_of_one_request_share_one_lease(
    app: FastAPI, site: RunningApp
) -> None:
    """Else a handler and its own dependency would wait for each other."""

    def inner(lease: Annotated[Lease, Locked("a:{id}", ttl=60)]) -> int:
        return lease.fencing_token

    @app.get("/{id}")
    async def handler(
        id: int,
        token: Annotated[int, Depends(inner)],
        lease: Annotated[Lease, Locked("a:{id}", ttl=60)],
    ) -> bool:
        return token == lease.fencing_token

    assert (await site.get("/1")).json() is True


# The two scopes.


@pytest.mark.parametrize("kind", ["stream", "plain"])
@pytest.mark.parametrize(("scope", "later"), [("function", "free"), ("request", "held")])
async def test_lock_is_released_where_its_scope_says(
    app: FastAPI,
    site: RunningApp,
    redis: Redis,
    scope: Literal["function", "request"],
    later: str,
    kind: str,
) -> None:
    """Case 106: Function: before the response. Request: after the body and the background tasks."""
    seen = list[str]()

    async def note(step: str) -> None:
        seen.append(f"{step}: {'held' if await redis.exists(INVOICE_42_KEY) else 'free'}")

    async def chunks() -> AsyncIterator[str]:
        for _ in range(2):
            await note("chunk")
            yield "x"

    @app.get("/{invoice_id}")
    async def export(
        invoice_id: int,
        background: BackgroundTasks,
        lease: Annotated[Lease, Locked("invoice:{invoice_id}", scope=scope)],
    ) -> Any:
        await note("handler")
        background.add_task(note, "background")
        return StreamingResponse(chunks()) if kind == "stream" else None

    assert (await site.get("/42")).status_code == 200
    steps = ["chunk", "chunk", "background"] if kind == "stream" else ["background"]
    await wait_until(lambda: len(seen) == 1 + len(steps))
    await wait_until(partial(_is_free, redis))
    assert seen == ["handler: held", *(f"{step}: {later}" for step in steps)]


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_client_that_hangs_up_in_a_stream_frees_the_lock(
    make_client: MakeClient, redis: Redis, is_wrapped: bool
) -> None:
    """Case 108."""
    app, leases = make_streaming_app(make_client(), is_wrapped=is_wrapped)
    async with serve_app(app) as site:
        async with site.client.stream("GET", "/42") as response:
            chunks = response.aiter_raw()
            await anext(chunks)
            assert await redis.exists(INVOICE_42_KEY)
        await wait_until(partial(_is_free, redis))
        async with site.client.stream("GET", "/42") as response:
            assert response.status_code == 200
    assert [lease.state for lease in leases] == ["released", "released"]


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_lock_lost_in_a_stream_breaks_the_body_off(
    make_client: MakeClient, redis: Redis, caplog: pytest.LogCaptureFixture, is_wrapped: bool
) -> None:
    """The status has been sent: the client sees a body without an end, the log the loss.

    Behind BaseHTTPMiddleware Starlette ends the body as if it were whole, which is documented.
    """
    app, leases = make_streaming_app(make_client(), is_wrapped=is_wrapped)
    async with serve_app(app) as site, site.client.stream("GET", "/42") as response:
        assert response.status_code == 200
        incomplete = pytest.raises(httpx2.RemoteProtocolError, match="incomplete")
        with nullcontext() if is_wrapped else incomplete:
            async for _ in response.aiter_raw():
                await force_lease_loss(redis, leases[0])
    assert [lease.state for lease in leases] == ["lost"]
    assert "aiodlock.LeaseLostError" in caplog.text


@pytest.mark.parametrize("where", ["handler", "background"])
async def test_lock_of_request_scope_lost_outside_the_body_is_a_409_or_in_the_log(
    app: FastAPI,
    site: RunningApp,
    work: GatedHandler,
    redis: Redis,
    caplog: pytest.LogCaptureFixture,
    where: str,
) -> None:
    """In the handler there is still time for a status; in a background task there is not."""

    @app.get("/{invoice_id}")
    async def handler(
        invoice_id: int,
        background: BackgroundTasks,
        lease: Annotated[Lease, Locked("invoice:{invoice_id}", scope="request")],
    ) -> None:
        work.leases.append(lease)
        background.add_task(work, "background")
        if where == "handler":
            await work("handler")

    request = site.start_request("/42")
    await wait_until(lambda: work.started)
    await force_lease_loss(redis, work.leases[0])
    assert (await request).status_code == (409 if where == "handler" else 200)
    await wait_until(lambda: work.cancelled)
    await wait_until(lambda: "LeaseLostError" in caplog.text or where == "handler")
    assert work.cancelled == work.started == [where]


# Requests that end before their time.


async def test_request_outlives_its_client(
    site: RunningApp, work: GatedHandler, redis: Redis
) -> None:
    """FastAPI cancels no handler for that; nor is one told that waits in the queue (documented)."""
    requests = [site.start_request("/invoices/42"), site.start_request("/invoices/42")]
    await wait_until(partial(redis.exists, f"{INVOICE_42_KEY}:queue"))
    await wait_until(lambda: work.started)
    for request in requests:
        request.cancel()
    await asyncio.wait(requests)
    assert await redis.exists(INVOICE_42_KEY)
    work.gate.set()
    await wait_until(lambda: len(work.started) == 2)
    await wait_until(partial(_is_free, redis))
    assert work.cancelled == []


@pytest.mark.parametrize("how", ["native", "anyio"])
async def test_request_that_is_cancelled_leaves_the_lock_or_its_place_in_the_queue(
    app: FastAPI, work: GatedHandler, redis: Redis, locks: LockClient, how: str
) -> None:
    give_up = asyncio.Event()
    app.add_middleware(fastapi_apps.CancellingMiddleware, cancel_event=give_up, mode=how)
    async with serve_app(app) as site, locks.lock("invoice:42") as held:
        waits, holds = site.start_request("/invoices/42"), site.start_request("/invoices/7")
        await wait_until(partial(redis.exists, f"{INVOICE_42_KEY}:queue"))
        await wait_until(lambda: work.started)
        give_up.set()
        assert [(await waits).status_code, (await holds).status_code] == [504, 504]
        assert await leftover_keys(redis) == [INVOICE_42_KEY]
        assert held.is_held
    assert work.cancelled == ["invoice:7"]


@pytest.mark.parametrize("patience", [None, 0])
async def test_app_that_is_shut_down_leaves_nothing_on_the_server(
    app: FastAPI, work: GatedHandler, redis: Redis, patience: int | None
) -> None:
    """Who works and who waits behind it may finish first, or are cancelled by the server."""
    async with serve_app(app, timeout_graceful_shutdown=patience) as site:
        requests = [site.start_request("/invoices/42"), site.start_request("/invoices/42")]
        await wait_until(partial(redis.exists, f"{INVOICE_42_KEY}:queue"))
        site.uvicorn.should_exit = True
        if patience is None:
            await asyncio.sleep(0)
            work.gate.set()
        answers = await asyncio.gather(*requests, return_exceptions=True)
    statuses = {getattr(answer, "status_code", type(answer)) for answer in answers}
    if patience is None:
        assert statuses == {200}
    else:
        assert statuses <= {500, httpx2.RemoteProtocolError, httpx2.ReadError}
    assert await leftover_keys(redis) == []


# Handlers that are not async.


@pytest.mark.deep
async def test_sync_handler_keeps_the_lock(
    app: FastAPI, site: RunningApp, server: LockServer
) -> None:
    """The lease is extended by the loop meanwhile."""

    @app.get("/{invoice_id}")
    def charge(
        invoice_id: int, lease: Annotated[Lease, Locked("invoice:{invoice_id}", ttl=6)]
    ) -> bool:
        time.sleep(lease.ttl)
        lease.check()
        with BlockingRedis.from_url(server.url) as own:
            return bool(own.exists(INVOICE_42_KEY))

    assert (await site.get("/42")).json() is True


async def test_sync_handler_outlives_its_lost_lock(
    app: FastAPI, site: RunningApp, redis: Redis
) -> None:
    """A thread cannot be cancelled, so its request, with what it uses, does not end before it."""
    seen, leases, let_go = list[str](), list[Lease](), asyncio.Event()

    def session() -> Iterator[str]:
        try:
            yield "session"
        finally:
            seen.append("session closed")

    @app.get("/{invoice_id}")
    def charge(invoice_id: int, lease: InvoiceLease, own: Annotated[str, Depends(session)]) -> None:
        leases.append(lease)
        seen.append("begun")
        while not let_go.is_set():
            time.sleep(0.005)
        with pytest.raises(LeaseLostError):
            lease.check()
        seen.append("ended")

    request = site.start_request("/42")
    await wait_until(lambda: seen)
    await force_lease_loss(redis, leases[0])
    assert (await site.get("/unknown/path")).status_code == 404  # Gives it time to end.
    assert not request.done()
    let_go.set()
    assert (await request).status_code == 409
    assert seen == ["begun", "ended", "session closed"]


# In tests, and WebSockets.


@pytest.mark.parametrize("url", ["memory://", "server"])
def test_test_client_entered_twice_opens_the_locks_twice(server: LockServer, url: str) -> None:
    """Each block runs the lifespan, in a loop of its own."""
    app = make_invoice_app(LockClient.from_url(server.url if url == "server" else url))
    for _ in range(2):
        with TestClient(app) as client:
            assert client.get("/invoices/42").status_code == 200
            assert client.get("/invoices/42").status_code == 200


@pytest.fixture
def rooms(server: LockServer) -> FastAPI:
    """A WebSocket that names its lock, and holds it until the other side has gone."""
    app = create_app(LockClient.from_url(server.url))

    @app.websocket("/rooms/{room}")
    async def enter(
        websocket: fastapi.WebSocket,
        room: int,
        lease: Annotated[Lease, Locked("room:{room}", wait_timeout=0)],
    ) -> None:
        app.state.lease = lease
        await websocket.accept()
        await websocket.send_text(lease.name)
        with suppress(WebSocketDisconnect):
            await websocket.receive_text()

    return app


def expect_denial(client: TestClient, path: str) -> WebSocketDisconnect:
    with pytest.raises(WebSocketDisconnect) as denied, client.websocket_connect(path):
        raise AssertionError("let in")
    return denied.value


def test_websocket_holds_its_lock_until_it_is_closed(rooms: FastAPI, server: LockServer) -> None:
    with TestClient(rooms) as client, BlockingRedis.from_url(server.url) as redis:
        with client.websocket_connect("/rooms/07") as first:
            assert first.receive_text() == "room:7"
            assert getattr(expect_denial(client, "/rooms/7"), "status_code", None) == 423
            assert redis.exists("aiodlock:{room:7}")
        with client.websocket_connect("/rooms/7") as second:
            assert second.receive_text() == "room:7"


def test_websocket_on_a_server_that_cannot_deny_is_closed_with_1013(rooms: FastAPI) -> None:
    """Which most servers turn into a 403: the status is an extension of ASGI."""

    async def bare(scope: Scope, receive: Receive, send: Send) -> None:
        scope.pop("extensions", None)
        await rooms(scope, receive, send)

    with TestClient(bare) as client, client.websocket_connect("/rooms/7") as first:
        assert first.receive_text() == "room:7"
        assert expect_denial(client, "/rooms/7").code == 1013


def test_websocket_without_its_lock_is_closed_with_1011(rooms: FastAPI, server: LockServer) -> None:
    """There is no status any more once it was accepted."""
    with (
        TestClient(rooms) as client,
        BlockingRedis.from_url(server.url) as redis,
        client.websocket_connect("/rooms/7") as websocket,
    ):
        assert websocket.receive_text() == "room:7"
        redis.delete("aiodlock:{room:7}")
        with pytest.raises(LeaseLostError):
            websocket.portal.call(rooms.state.lease.extend)
        with pytest.raises(WebSocketDisconnect) as closed:
            websocket.receive_text()
    assert closed.value.code == 1011


def test_websocket_with_a_path_that_makes_no_name_is_closed_with_1008(rooms: FastAPI) -> None:
    with TestClient(rooms) as client:
        assert expect_denial(client, "/rooms/x").code == 1008


# Two processes.


@pytest.mark.deep
async def test_two_processes_of_one_app_never_work_on_one_invoice_though_one_is_killed(
    server: LockServer, tmp_path: pathlib.Path
) -> None:
    """Under load; who waits gets a 200, who does not a 423, from the one that lives on."""
    journal, stop = tmp_path / "journal", asyncio.Event()
    both = doomed, other = UvicornProcess(server, journal), UvicornProcess(server, journal)

    async def load(site: UvicornProcess, path: str) -> None:
        while not stop.is_set() and await site.post(path):
            pass

    async def overlaps_without_a_lock() -> bool:
        await asyncio.gather(doomed.post("/unlocked/0"), other.post("/unlocked/0"))
        return bool(fastapi_apps.find_overlaps(fastapi_apps.read_intervals(journal)))

    async with doomed, other:
        await wait_until(overlaps_without_a_lock)  # The negative control.
        journal.write_text("")
        async with asyncio.TaskGroup() as group:
            for site in both:
                for path in (*("/wait/1", "/wait/2") * 3, "/try/1", "/try/2"):
                    group.create_task(load(site, path))
            group.create_task(doomed.post("/wait/3?work_s=60"))
            await wait_until(lambda: "begin 3" in journal.read_text(), 30)
            group.create_task(load(other, "/wait/3"))  # So one lock is held at the death for sure.
            await wait_until(lambda: min(site.statuses["wait", 200] for site in both) > 60, 30)
            await doomed.kill()
            before = other.statuses["wait", 200]
            await wait_until(lambda: other.statuses["wait", 200] > before + 60, 30)
            await wait_until(lambda: journal.read_text().count("end 3") > 1, 30)
            seen = len(journal.read_text())
            await wait_until(lambda: all(f"begin {n}" in journal.read_text()[seen:] for n in "12"))
            stop.set()
        turns = fastapi_apps.read_intervals(journal, doomed)
    assert fastapi_apps.find_overlaps(turns) == []
    after = {turn.invoice for turn in turns if turn.begin_ns > (doomed.killed_ns or 0)}
    assert after == {"1", "2", "3"}
    for site in both:
        assert site.statuses["try", 423]
        assert site.statuses.keys() <= {
            *(("unlocked", 200), ("wait", 200), ("try", 200), ("try", 423))
        }
