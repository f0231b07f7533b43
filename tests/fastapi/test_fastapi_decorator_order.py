"""An app does not start if a lock decorator is above the decorator that registers a route."""

import textwrap

import pytest
from fastapi.testclient import TestClient

# The check reads a module's global variables, so each case is the source of a module.
HEADER = """
import functools

from fastapi import APIRouter, Depends, FastAPI, WebSocket

from aiodlock import LockClient, sync
from aiodlock.fastapi import install

locks = LockClient.from_url("memory://")
app = FastAPI()
install(app, locks)

def traced(function):
    @functools.wraps(function)
    async def wrapper():
        return await function()
    return wrapper
"""
MISTAKES = {
    "locked": """
        @locks.locked("a")
        @app.post("/buy")
        async def buy(): ...
    """,
    "once": """
        @locks.once("a", result_ttl=5)
        @app.post("/buy")
        async def buy() -> int: ...
    """,
    "blocking client": """
        @sync.LockClient.from_url("memory://").locked("a")
        @app.post("/buy")
        def buy(): ...
    """,
    "among other decorators": """
        @traced
        @locks.locked("a")
        @traced
        @app.post("/buy")
        @traced
        async def buy(): ...
    """,
    "one of two locks": """
        @locks.locked("a")
        @app.post("/buy")
        @locks.locked("b")
        async def buy(): ...
    """,
    "one of two routes": """
        @app.post("/purchase")
        @locks.locked("a")
        @app.post("/buy")
        async def buy(): ...
    """,
    "websocket": """
        @locks.locked("a")
        @app.websocket("/buy")
        async def buy(websocket: WebSocket): ...
    """,
    "Starlette route": """
        @locks.locked("a")
        @app.router.route("/buy")
        async def buy(request): ...
    """,
    "nested routers": """
        outer, inner = APIRouter(), APIRouter()

        @locks.locked("a")
        @inner.post("/buy")
        async def buy(): ...

        outer.include_router(inner, prefix="/shop")
        app.include_router(outer, prefix="/v1")
    """,
    "mounted app": """
        shop = FastAPI()
        app.mount("/shop", shop)

        @locks.locked("a")
        @shop.post("/buy")
        async def buy(): ...
    """,
}
CORRECT = {
    "right order": """
        @traced
        @app.post("/buy")
        @locks.once("b", result_ttl=5)
        @locks.locked("a")
        async def buy() -> None: ...
    """,
    "no lock": """
        @traced
        @app.post("/buy")
        async def buy(): ...
    """,
    "locked under another name": """
        @app.post("/buy")
        async def buy(): ...

        locked_buy = locks.locked("a")(buy)
    """,
    "another function with the same name": """
        @app.post("/buy")
        async def buy(): ...

        @locks.locked("a")
        async def buy(): ...
    """,
    "factory that uses both forms": """
        def add_routes():
            async def buy(): ...
            app.post("/buy")(buy)
            app.post("/buy-alone")(locks.locked("a")(buy))

        add_routes()
    """,
    "method": """
        class Shop:
            @locks.locked("a")
            async def buy(self): ...

        app.post("/buy")(Shop().buy)
    """,
    "partial": """
        async def buy(): ...

        app.post("/buy")(functools.partial(buy))
    """,
    "replaced by a lazy proxy": """
        class LazyTask:
            def __init__(self, function): ...
            def __getattribute__(self, name):
                raise RuntimeError("the task is not ready")

        @LazyTask
        @app.post("/buy")
        async def buy(): ...
    """,
}


def load_app(source):
    variables = {"__name__": "service"}
    exec(HEADER + textwrap.dedent(source), variables)
    return variables["app"]


@pytest.mark.parametrize("case", MISTAKES)
def test_app_does_not_start_if_a_route_would_skip_its_lock_decorator(case):
    app = load_app(MISTAKES[case])
    with pytest.raises(TypeError, match=r"'/buy' would run buy\(\) without"), TestClient(app):
        pass


@pytest.mark.parametrize("case", CORRECT)
def test_app_without_a_misplaced_decorator_is_served(case):
    with TestClient(load_app(CORRECT[case])) as client:
        assert client.post("/buy").status_code == 200
