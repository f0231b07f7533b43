"""The API reference lists members by hand, so check that it omits nothing that is public."""

import inspect
import pkgutil
import re

import pytest

from tests.support.processes.base import ROOT

MODULES = [
    "aiodlock",
    "aiodlock.fastapi",
    "aiodlock.fencing",
    "aiodlock.otel",
    "aiodlock.sync",
    "aiodlock.testing",
]
OMITTED_ON_PURPOSE = {
    "aiodlock.AcquireContextManager": {"send", "throw", "close"},  # The coroutine protocol.
    "aiodlock.Unset": {"UNSET"},  # It has an entry of its own.
}


def read_entries():
    """Return the options of each mkdocstrings entry, by the dotted name of its object."""
    pages = sorted((ROOT / "docs" / "reference").rglob("*.md"))
    text = "\n".join(page.read_text("utf-8") for page in pages)
    return dict(re.findall(r"^::: (\S+)\n((?: {4}.*\n)*)", text, re.MULTILINE))


ENTRIES = read_entries()
OBJECTS = {name: pkgutil.resolve_name(name) for name in ENTRIES}
CLASSES = {name: value for name, value in OBJECTS.items() if inspect.isclass(value)}


def find_public_members(cls):
    """Return the methods, properties and attributes that our own classes give to `cls`."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("aiodlock"):
            names.update(vars(base), inspect.get_annotations(base), base.__static_attributes__)
    return {name for name in names if not name.startswith("_")}


def find_documented_members(name):
    """Return the members that the entry shows, or that its class's docstring describes instead."""
    cls = CLASSES[name]
    option = re.search(r"^ +members: (false|\[.*?\])", ENTRIES[name], re.MULTILINE | re.DOTALL)
    if option is None:
        return find_public_members(cls)
    if option[1] != "false":
        return set(re.findall(r"\w+", option[1]))
    sections = re.findall(r"^(?:Args|Attributes):\n((?:\n* .*)+)", cls.__doc__, re.MULTILINE)
    return set(re.findall(r"^ {4}(\w+):", "\n".join(sections), re.MULTILINE))


@pytest.mark.parametrize("module_name", MODULES)
def test_every_exported_name_has_an_entry(module_name):
    module = pkgutil.resolve_name(module_name)
    missing = [name for name in module.__all__ if getattr(module, name) not in OBJECTS.values()]
    assert missing == []


@pytest.mark.parametrize("name", CLASSES)
def test_every_public_member_is_documented(name):
    cls = CLASSES[name]
    missing = find_public_members(cls) - OMITTED_ON_PURPOSE.get(name, set())
    for other_name, other in CLASSES.items():
        if other in cls.__mro__:  # The class itself, or a base class with an entry of its own.
            missing -= find_documented_members(other_name)
    assert missing == set(), f"Add these to the entry '::: {name}' in docs/reference/"
