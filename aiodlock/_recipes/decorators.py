"""Functions under a lock whose name has fields that their arguments fill in."""

from __future__ import annotations

import functools
import inspect
import itertools
import re
import string
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar

from .._core import tokens as names

_P = ParamSpec("_P")
_T = TypeVar("_T")

Call: TypeAlias = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Makes one call of a function, given the name for it."""

_FIELD: Final = re.compile(r"[^\W\d]\w*(\.[^\W\d]\w*)*")


def get_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a user's function, even if its annotations cannot be resolved.

    Since Python 3.14, `inspect.signature` evaluates deferred annotations by default. That raises
    `NameError` for names that are imported only under `TYPE_CHECKING`.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


_MASK: Final = "*" * 10  # The text of every pydantic secret.
_FORMATTER: Final = string.Formatter()


class Template:
    """`"customer:{customer.id}"`, checked against the parameters of one function.

    Raises:
        ValueError: It is no format string, a field is not a (dotted) name of a parameter, or it
            cannot become a lock's name.
    """

    def __init__(self, text: str, function: Callable[..., Any]) -> None:
        self._text = text
        self._signature = get_signature(function)
        if not self._has_fields(text):
            names.checked_name(text.format())
        self._parts = list(_FORMATTER.parse(text))

    def name(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """The name for one call.

        Raises:
            TypeError: A field is an object whose text is another in each process.
        """
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        name = ""
        for index, (literal, field, spec, conversion) in enumerate(self._parts):
            name += literal
            if field is not None:
                value = _FORMATTER.get_field(field, (), bound.arguments)[0]
                converted = _FORMATTER.convert_field(value, conversion)
                text = format(converted, (spec or "").format_map(bound.arguments))
                name += self._render_field(index, value, text)
        if names.has_address(name) or "{" in name:  # as a set shows itself
            self._refuse_object(name, bound.arguments)
        return name

    def _render_field(self, index: int, value: object, text: str) -> str:
        """Return the formatted `text` of a field as it appears in the name."""
        return text

    def _refuse_object(self, name: str, arguments: Mapping[str, Any]) -> None:
        """Say which field it is; a str that only looks so is left to the lock."""
        formatter = string.Formatter()
        for _, field, _, _ in formatter.parse(self._text):
            value = "" if field is None else formatter.get_field(field, (), arguments)[0]
            if isinstance(value, set | frozenset):
                raise TypeError(
                    f"template {self._text!r}: {{{field}}} is a set, which has another order in "
                    "each process, so that each would lock another name; give a sorted list"
                )
            if not isinstance(value, str) and names.has_address(f"{value} {value!r}"):
                raise TypeError(
                    f"template {self._text!r}: {{{field}}} shows an object by its place in memory, "
                    f"so that each process would lock another name, here {name[:80]!r}; "
                    f"did you mean {{{field}.id}}?"
                )

    def _has_fields(self, text: str) -> bool:
        """Check the fields of *text*, those inside format specs too: are there any?"""
        try:
            parts = list(string.Formatter().parse(text))
        except ValueError as error:
            raise ValueError(
                f'template {self._text!r} must be a format string like "order:{{order_id}}" '
                f"({{{{ and }}}} stand for braces): {error}"
            ) from None
        found = False
        for _, field, spec, _ in parts:
            if field is not None:
                found = True
                self._check(field)
                self._has_fields(spec or "")
        return found

    def _check(self, field: str) -> None:
        parameters = self._signature.parameters
        if not _FIELD.fullmatch(field) or field.partition(".")[0] not in parameters:
            raise ValueError(
                f"template {self._text!r}: {{{field}}} is no parameter of the function; its "
                f"fields must be its parameters ({', '.join(parameters)}), dotted or not"
            )


class ResultTemplate(Template):
    """A stricter template for `once`, where a name collision returns another call's result."""

    def __init__(self, text: str, function: Callable[..., Any]) -> None:
        super().__init__(text, function)
        for (_, field, spec, _), (literal, _, next_spec, _) in itertools.pairwise(self._parts):
            if field and not (literal or spec or next_spec):
                raise ValueError(
                    f"template {text!r}: put a separator after {{{field}}}, or the values 1, 23 "
                    "and 12, 3 would share one result"
                )

    def _render_field(self, index: int, value: object, text: str) -> str:
        (_, field, _, conversion), *following = self._parts[index:]
        if value is None and conversion != "r":
            raise TypeError(
                f"template {self._text!r}: {{{field}}} is None, so unrelated calls would share one "
                f"result; pass a value, or write {{{field}!r}} if that is intended"
            )
        if not isinstance(value, str) and _MASK in text:
            raise TypeError(
                f"template {self._text!r}: {{{field}}} contains a masked secret, so unrelated "
                "calls would share one result; pass an ID or a hash instead"
            )
        if not text.strip():
            raise ValueError(
                f"template {self._text!r}: {{{field}}} is empty, so unrelated calls would share "
                f"one result; pass a value, or write {{{field}!r}} if that is intended"
            )
        if isinstance(value, str) and any(part[1] for part in following):
            # Escape the separator, so that "a:b", "c" and "a", "b:c" get different names.
            separator = following[0][0][:1]
            text = "".join(f"%{ord(c):02X}" if c in ("%", separator) else c for c in text)
        return text


def decorator(
    method: str,
    template: object,
    call: Call,
    template_type: type[Template] = Template,
    check: Callable[[Callable[..., Any]], None] = lambda _: None,
) -> Callable[[Callable[_P, Awaitable[_T]]], Callable[_P, Coroutine[Any, Any, _T]]]:
    """What `LockClient`'s *method* returns: each call of the function is made by *call*.

    *check* validates the function when it is decorated, and again at the first call, when forward
    references in its annotations can be resolved.

    Raises:
        TypeError: *template* is no str, or the function is not async.
    """
    if not isinstance(template, str):
        raise TypeError(
            f'{method}() takes a template, as in @locks.{method}("customer:{{customer_id}}"); '
            f"got {template!r}"
        )

    def decorate(function: Callable[_P, Awaitable[_T]]) -> Callable[_P, Coroutine[Any, Any, _T]]:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"{method}() takes async functions; got {function!r}")
        names = template_type(template, function)
        check(function)
        check_first_call = functools.cache(lambda: check(function))

        @functools.wraps(function)
        async def called(*args: _P.args, **kwargs: _P.kwargs) -> _T:
            check_first_call()
            one_call = functools.partial(function, *args, **kwargs)
            result: _T = await call(names.name(args, kwargs), one_call)
            return result

        return called

    return decorate
