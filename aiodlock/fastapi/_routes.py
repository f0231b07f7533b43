"""What `Locked` needs to know about a route. FastAPI's own functions for this are private."""

import inspect
from collections.abc import Iterator
from functools import cached_property, partial
from typing import Any, Final

from starlette.types import Scope

# Only an app that keeps replacing its routes can reach this limit.
_MAX_CACHED_ROUTES: Final = 10_000


class RouteInfo:
    """How FastAPI runs a route's endpoint, and which types it gives to the path parameters.

    Attributes:
        is_coroutine: Whether the endpoint is a plain `async def` function.
        runs_in_thread: Whether the endpoint is a `def` function.
        is_generator: Whether the endpoint yields its response.
    """

    def __init__(self, endpoint: Any, dependant: Any) -> None:
        self._endpoint = endpoint  # `RouteCache` relies on its ID, which must not be reused.
        self._dependant = dependant
        functions = _find_functions(endpoint)
        self.is_coroutine = inspect.iscoroutinefunction(endpoint)
        self.runs_in_thread = endpoint is not None and not any(map(_is_async, functions))
        self.is_generator = any(map(_is_generator, functions))

    @cached_property
    def path_fields(self) -> dict[str, list[Any]]:
        """The declarations of each path parameter. Those that keep its text come last."""
        fields_by_name: dict[str, list[Any]] = {}
        for field in sorted(_find_path_fields(self._dependant), key=_keeps_text):
            fields_by_name.setdefault(_get_path_name(field), []).append(field)
        return fields_by_name

    @cached_property
    def has_path_model(self) -> bool:
        """Whether a Pydantic model declares path parameters as its own fields."""
        annotations = (field.field_info.annotation for field in _find_path_fields(self._dependant))
        return any(hasattr(annotation, "model_fields") for annotation in annotations)


class RouteCache:
    """Inspects each route of an app once. Routes are not hashable, so their IDs are the keys."""

    def __init__(self) -> None:
        self._routes: dict[tuple[int, int], RouteInfo] = {}

    def get_route(self, scope: Scope) -> RouteInfo:
        """Return the route that matched the request."""
        endpoint = scope.get("endpoint")  # `app.frontend()` has none.
        dependant = _get_dependant(scope)
        key = (id(endpoint), id(dependant))
        route = self._routes.get(key)
        if route is None:
            if len(self._routes) >= _MAX_CACHED_ROUTES:
                self._routes.clear()
            route = RouteInfo(endpoint, dependant)
            self._routes[key] = route
        return route


def _get_dependant(scope: Scope) -> Any:
    """Return FastAPI's tree of the route's parameters and dependencies, if there is a route."""
    route = scope.get("route")
    # Newer FastAPI versions keep the prefix and dependencies of `include_router()` apart from the
    # route, in this object.
    included = scope.get("fastapi", {}).get("effective_route_context")
    if included and included.original_route is route:
        return included.dependant
    return getattr(route, "dependant", None)


def _is_async(function: Any) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def _is_generator(function: Any) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _find_functions(endpoint: Any) -> list[Any]:
    """Return the endpoint and its `__call__` method, each with and without its decorators."""
    while isinstance(endpoint, partial):
        endpoint = endpoint.func
    functions = []
    for candidate in (endpoint, inspect.unwrap(endpoint)):
        functions.append(candidate)
        if callable(candidate):
            functions.append(candidate.__call__)
            functions.append(inspect.unwrap(candidate.__call__))
    return functions


def _get_path_name(field: Any) -> str:
    """Return the name that the field has in the route's path."""
    # Older FastAPI versions do not support `validation_alias`.
    name: str = getattr(field, "validation_alias", None) or field.alias
    return name


def _keeps_text(field: Any) -> bool:
    """Return whether the field is plain text, with at most constraints such as `max_length`."""
    from annotated_types import BaseMetadata  # Pydantic 2 installs this package.

    info = field.field_info
    has_only_constraints = all(isinstance(item, BaseMetadata) for item in info.metadata)
    return info.annotation in (str, Any) and has_only_constraints


def _find_path_fields(dependant: Any) -> Iterator[Any]:
    """Yield the path parameters of a function, of its parameters, and of `dependencies=[...]`."""
    yield from dependant.path_params
    named = [dependency for dependency in dependant.dependencies if dependency.name is not None]
    unnamed = [dependency for dependency in dependant.dependencies if dependency.name is None]
    for dependency in named + unnamed:
        yield from _find_path_fields(dependency)
