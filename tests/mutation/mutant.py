"""Code with one text changed, to see that a test notices."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple
from unittest import mock

from tests.support.internals import Script, digest, pack, with_includes

ROOT: Final = Path(__file__).parents[2]


class Mutant(NamedTuple):
    """One change of one file, for as long as it is ``applied()``: this process runs the spoilt one.

    Attributes:
        file: Path of the file, relative to the repository root.
        old: Text that occurs exactly once in it.
        new: What stands there instead.
    """

    file: str
    old: str
    new: str

    @property
    def path(self) -> Path:
        return ROOT / self.file

    @property
    def is_sql(self) -> bool:
        return self.file.endswith(".sql")

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the mutation in this process, without changing the file.

        Python and Lua mutations take effect at once. An SQL mutation only affects databases that
        are set up while it is applied.
        """
        sound = self.path.read_text()
        assert sound.count(self.old) == 1, f"no such text: {self}"
        assert self.old != self.new, f"no change: {self}"
        spoilt = sound.replace(self.old, self.new)
        if self.file.endswith(".lua"):
            changed = _script_changed(with_includes(sound), with_includes(spoilt))
        elif self.is_sql:
            changed = _file_changed(self.path, spoilt)
        else:
            changed = _module_changed(Path(self.file), spoilt, sound.index(self.old))
        with changed:
            yield


@contextmanager
def _file_changed(file: Path, text: str) -> Iterator[None]:
    """Make `Path.read_text` return *text* for *file*."""
    original = Path.read_text

    def read_text(path: Path, *args: Any, **kwargs: Any) -> str:
        return text if path.samefile(file) else original(path, *args, **kwargs)

    with mock.patch.object(Path, "read_text", read_text):
        yield


@contextmanager
def _module_changed(file: Path, spoilt: str, at: int) -> Iterator[None]:
    """With the function in which the change at *at* is, or else the constant."""
    name = ".".join(file.with_suffix("").parts)
    module = importlib.import_module(name)
    module_code = compile(spoilt, f"<mutant of {file}>", "exec", dont_inherit=True)
    line = spoilt.count("\n", 0, at) + 1
    for code in _functions_of(module_code):
        if code.co_firstlineno <= line <= _last_line(code):
            owner = functools.reduce(getattr, code.co_qualname.split(".")[:-1], module)
            function = _function(inspect.getattr_static(owner, code.co_name))
            sound, function.__code__ = function.__code__, code
            try:
                yield
            finally:
                function.__code__ = sound
            return
    *_, constant = re.findall(r"^\w+", spoilt[: spoilt.index("\n", at)], re.MULTILINE)
    space = {**vars(module)}
    exec(module_code, space)
    with mock.patch.object(module, constant, space[constant]):
        yield


def _function(found: Any) -> FunctionType:
    """What runs, below a property, a static method or a decorator that wraps."""
    function: FunctionType = inspect.unwrap(
        getattr(found, "fget", getattr(found, "__func__", found))
    )
    return function


def _last_line(code: CodeType) -> int:
    """Of the code itself, or of what is inside it."""
    inside = [_last_line(part) for part in code.co_consts if isinstance(part, CodeType)]
    return max([line for _, _, line in code.co_lines() if line] + inside)


def _functions_of(code: CodeType) -> Iterator[CodeType]:
    """Those of a module, and of its classes."""
    for part in code.co_consts:
        if isinstance(part, CodeType) and part.co_flags & inspect.CO_OPTIMIZED:
            yield part
        elif isinstance(part, CodeType):
            yield from _functions_of(part)


@contextmanager
def _script_changed(sound: str, spoilt: str) -> Iterator[None]:
    """Whoever calls a script of which the file is a part calls the spoilt one."""
    with ExitStack() as stack:
        for script in _scripts():
            if sound in script.text:
                text = script.text.replace(sound, spoilt)
                for name, value in {
                    "text": text,
                    "evalsha": script.evalsha.replace(
                        pack(digest(script.text)), pack(digest(text))
                    ),
                    "eval": script.eval.replace(pack(script.text), pack(text)),
                }.items():
                    stack.enter_context(mock.patch.object(script, name, value))
        for module in _modules():
            for name, value in tuple(vars(module).items()):
                if value == sound:
                    stack.enter_context(mock.patch.object(module, name, spoilt))
        yield


def _modules() -> list[Any]:
    return [module for name, module in tuple(sys.modules.items()) if name.startswith("aiodlock.")]


def _scripts() -> set[Script]:
    """Those that the stores of this process call."""
    return {
        value
        for module in _modules()
        for value in vars(module).values()
        if isinstance(value, Script)
    }


def texts() -> dict[str, str]:
    """The scripts as they are sent now, by name."""
    return {script.name: script.text for script in _scripts()}


def text_of(name: str) -> str:
    """A script as it is sent now."""
    return texts()[name]


def sha_of(name: str) -> bytes:
    """What its calls contain, for the rules of the proxy."""
    return digest(text_of(name)).encode()
