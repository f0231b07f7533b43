"""How FastAPI runs an endpoint. FastAPI's own functions for this are private."""

import inspect
from functools import partial
from typing import Any


def runs_in_thread(endpoint: Any) -> bool:
    """Return whether the endpoint is a `def` function. A route without one has `None`."""
    if endpoint is None:
        return False
    return not any(
        inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        for function in _find_functions(endpoint)
    )


def is_generator(endpoint: Any) -> bool:
    """Return whether the endpoint yields its response."""
    return any(
        inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        for function in _find_functions(endpoint)
    )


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
