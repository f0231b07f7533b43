"""The Lua scripts name their keys and arguments."""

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
