"""`ArgumentBinder` gives the same results and errors as `inspect.Signature.bind`."""

# ruff: noqa: ARG005 - only the signatures of the lambdas matter

import inspect
import itertools
from typing import Any

import pytest

from tests.support.internals import ArgumentBinder


def bind_with_signature(signature: inspect.Signature, args: Any, kwargs: Any) -> object:
    bound = signature.bind(*args, **kwargs)
    bound.apply_defaults()
    return bound.arguments


def get_outcome(bind: Any, *arguments: Any) -> object:
    try:
        return bind(*arguments)
    except TypeError as error:
        return str(error)


@pytest.mark.parametrize(
    "function",
    [
        lambda: None,
        lambda a, b, c="C": None,
        lambda a, /, b="B", *, c: None,
        lambda a="A", /, *, b="B", c="C": None,
        lambda a, *b, c="C": None,
        lambda a="A", /, b="B", **c: None,
    ],
)
def test_every_way_to_call_a_function(function: Any) -> None:
    signature = inspect.signature(function)
    binder = ArgumentBinder(signature)
    for count, keyword_count, value in itertools.product(range(5), range(4), "xy"):
        for keywords in itertools.permutations("abcd", keyword_count):
            args = tuple(f"{value}{index}" for index in range(count))
            kwargs = {keyword: f"{value}{keyword}" for keyword in keywords}
            expected = get_outcome(bind_with_signature, signature, args, kwargs)
            assert get_outcome(binder.bind, args, kwargs) == expected
