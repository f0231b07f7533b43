"""The Lua scripts name their keys and arguments, and the reference page shows every script."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
SCRIPTS = sorted((ROOT / "aiodlock").rglob("*.lua"))

PARAMETER = r"(?:(?:KEYS|ARGV)(?:\[[^\]]+\])?|table\.remove\((?:KEYS|ARGV)(?:, 1)?\))"
BINDING = re.compile(rf" *local \w+(?:, \w+)* = {PARAMETER}(?:, {PARAMETER})*")


def test_keys_and_argv_are_used_only_to_bind_names() -> None:
    uses = [
        (path, line)
        for path in SCRIPTS
        for line in path.read_text("utf-8").splitlines()
        if re.search(r"\b(KEYS|ARGV)\b", line) and not line.lstrip().startswith("--")
    ]
    assert uses
    assert [(path, line) for path, line in uses if not BINDING.fullmatch(line)] == []


def test_reference_page_shows_every_script_of_the_backend() -> None:
    page = (ROOT / "docs/reference/scripts.md").read_text("utf-8")
    shown = sorted(re.findall(r'--8<-- "(.+)"', page))
    assert shown == [path.name for path in SCRIPTS if "_backends" in path.parts]
