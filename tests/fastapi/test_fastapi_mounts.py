"""Which mounted apps the check at startup looks into."""

from typing import Annotated

import pytest
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from fastapi.testclient import TestClient
from starlette.applications import Starlette

from aiodlock import Lease, LockClient
from aiodlock.fastapi import Locked
from tests.fastapi.fastapi_apps import create_app


class LazyApp:
    """A proxy for an app that does not exist until the first request."""

    def __getattr__(self, name):
        raise RuntimeError("the app is not ready")

    async def __call__(self, scope, receive, send):
        await PlainTextResponse("ready")(scope, receive, send)


class DisguisedLazyApp(LazyApp):
    """Like Django's lazy objects, it also forwards the attribute that `isinstance` reads."""

    @property
    def __class__(self):
        raise RuntimeError("the app is not ready")


@pytest.mark.parametrize("proxy_class", [LazyApp, DisguisedLazyApp])
def test_mounted_lazy_proxy_does_not_stop_the_app(proxy_class):
    app = create_app(LockClient.from_url("memory://"))
    app.mount("/lazy", proxy_class())
    with TestClient(app) as client:
        assert client.get("/lazy/").text == "ready"


def test_ignored_lock_is_found_below_a_plain_starlette_app():
    app, middle, inner = create_app(LockClient.from_url("memory://")), Starlette(), FastAPI()

    @inner.get("/")
    async def handler(lease: Annotated[Lease, Locked("a"), Locked("b")]): ...

    middle.mount("/inner", inner)
    app.mount("/middle", middle)
    with pytest.raises(TypeError, match="would lock nothing"), TestClient(app):
        pass
