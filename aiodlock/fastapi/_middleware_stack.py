"""Where aiodlock's middleware goes in an app's stack."""

from collections.abc import Callable
from typing import Final

from fastapi import FastAPI
from fastapi.middleware import Middleware
from starlette.types import ASGIApp

from ._error_middleware import DeferredErrorMiddleware
from ._release_middleware import ReleaseMiddleware

_OWN_CLASSES: Final[tuple[object, ...]] = (ReleaseMiddleware, DeferredErrorMiddleware)


def add_middleware(app: FastAPI) -> None:
    """Put aiodlock's middleware around the app's other middleware when the app starts."""
    # Do not look up the class's method yet, because ddtrace may patch it after this call.
    build_stack: Callable[[], ASGIApp] | None = vars(app).get("build_middleware_stack")

    # Wrap the list of middleware and not the finished stack, because OpenTelemetry does not
    # instrument an app whose stack starts with an unknown class.
    def build_stack_with_own_middleware() -> ASGIApp:
        release = Middleware(ReleaseMiddleware)
        deferred_errors = Middleware(DeferredErrorMiddleware, app)
        others = [x for x in app.user_middleware if x.cls not in _OWN_CLASSES]
        app.user_middleware = [release, deferred_errors, *others, release]
        if build_stack:
            return build_stack()
        return type(app).build_middleware_stack(app)

    app.build_middleware_stack = build_stack_with_own_middleware  # type: ignore[method-assign]
