"""Lock name templates that are filled in from a request's path parameters."""

# Do not add `from __future__ import annotations` to this module. FastAPI needs the annotations of
# `PathNameTemplate.__call__` as real types, not as strings.

import contextlib
import functools
import inspect
import string
from collections.abc import Callable, Iterator
from typing import Annotated, Any, get_args, get_origin

from fastapi import params
from fastapi.exceptions import RequestValidationError, WebSocketRequestValidationError
from fastapi.requests import HTTPConnection
from pydantic import TypeAdapter, ValidationError
from pydantic.fields import FieldInfo

from .._core.validation import validate_name
from .._recipes.decorators import NameTemplate
from .._recipes.signatures import get_signature


class PathNameTemplate:
    """A dependency that renders a lock name from a template and the request's path parameters."""

    def __init__(self, text: str) -> None:
        fields = [name for _, name, _, _ in string.Formatter().parse(text) if name is not None]
        self._text = validate_name(text)
        self._fields = sorted({name.partition(".")[0] for name in fields})
        names = filter(str.isidentifier, self._fields)
        parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        self._template = NameTemplate(text, inspect.Signature(parameters))

    async def __call__(self, _connection: HTTPConnection) -> str:
        # The parameter name `_connection` starts with an underscore so that it does not collide
        # with the name of a path parameter.
        path_params = _connection.path_params
        for name in self._fields:
            if name not in path_params:
                raise ValueError(
                    f"The lock name template {self._text!r} uses {{{name}}}, which is not a path "
                    "parameter of this route "
                    f"(path parameters: {', '.join(path_params) or 'none'}). To use the query "
                    "string or the body, pass a dependency that returns the name."
                )
        return self._template.render(
            (), {name: _convert_route_param(_connection, name) for name in self._fields}
        )


def make_validation_error(connection: HTTPConnection, problems: list[Any]) -> Exception:
    """Build the exception that FastAPI raises for an invalid request (status 422)."""
    if connection.scope["type"] == "websocket":
        return WebSocketRequestValidationError(problems)
    return RequestValidationError(problems)


def _convert_route_param(connection: HTTPConnection, name: str) -> object:
    """Convert a path parameter to the type that the route declares for it.

    This ensures, for example, that "042" and "42" produce the same lock name for an `int`.
    """
    try:
        adapter = _get_type_adapter(connection.scope["endpoint"], name)
        return adapter.validate_python(connection.path_params[name])
    except ValidationError as error:
        problems = [
            {**problem, "loc": ("path", name, *problem["loc"])}
            for problem in error.errors(include_url=False)
        ]
        raise make_validation_error(connection, problems) from error


@functools.lru_cache(maxsize=1024)
def _get_type_adapter(endpoint: Callable[..., Any], name: str) -> TypeAdapter[Any]:
    return TypeAdapter(next(_find_param_types(endpoint, name), Any))


def _find_param_types(function: Callable[..., Any], name: str) -> Iterator[Any]:
    """Yield the types that `function` and its dependencies declare for the parameter `name`."""
    dependencies = []
    for parameter in get_signature(function).parameters.values():
        hint = _resolve_annotation(parameter.annotation, function)
        base, *metadata = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        markers = (*metadata, parameter.default)
        field_infos = [marker for marker in markers if isinstance(marker, FieldInfo)]
        depends = [marker for marker in markers if isinstance(marker, params.Depends)]
        if depends:
            dependencies.append(depends[-1].dependency or base)
        elif name == next((info.alias for info in field_infos if info.alias), parameter.name):
            yield functools.reduce(
                lambda inner, annotation: Annotated[inner, annotation],
                (annotation for annotation in metadata if not isinstance(annotation, FieldInfo)),
                Any if base is parameter.empty else base,
            )
    for dependency in dependencies:
        yield from _find_param_types(dependency, name)


def _resolve_annotation(hint: Any, function: Callable[..., Any]) -> Any:
    """Return the type that an annotation refers to.

    A string annotation cannot be evaluated if it uses a name that is imported only under
    `TYPE_CHECKING`. FastAPI allows such annotations, so return the string unchanged in that case.
    """
    if isinstance(hint, str):
        with contextlib.suppress(NameError):
            hint = eval(hint, getattr(inspect.unwrap(function), "__globals__", {}))
    return getattr(hint, "__value__", hint)  # Unwrap an alias defined by a `type` statement.
