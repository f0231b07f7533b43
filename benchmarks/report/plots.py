"""The drawing of the page: how long the unluckiest of many waits, library by library."""

from __future__ import annotations

from html import escape
from pathlib import Path
from typing import Final

from .._overview import cell, label, libraries
from ..harness.results import Results

FILE: Final = "longest-wait.svg"
ROW: Final = "handoff-100"
FIGURE: Final = "longest_wait_ms"
TITLE: Final = "100 tasks want one lock: the longest wait"
WIDTH, BARS_AT, LONGEST, STEP = 600, 184, 334, 36
STYLE: Final = """
    svg { --paper: #ffffff; --text: #1f2430; --ours: #15803d; --others: #98a1b3; }
    @media (prefers-color-scheme: dark) {
      svg { --paper: #1b1f2a; --text: #eef1f7; --ours: #6fd08c; --others: #6b7488; }
    }
    text { font: 15px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; fill: var(--text); }
    .head { font-weight: 600; font-size: 17px; }
    @media (max-width: 480px) { text { font-size: 17px; } }
    .ours { fill: var(--ours); }
    .others { fill: var(--others); }
"""  # noqa: E501


def draw(results: Results, directory: Path) -> list[Path]:
    """Write the drawing, if its row was measured; it loads and runs nothing."""
    waits = {}
    for client in libraries(results):
        summary = cell(results, ROW, client, FIGURE)
        if summary is not None:
            waits[client] = summary.median
    if not waits:
        return []
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / FILE
    path.write_text(_svg(waits))
    return [path]


def _svg(waits: dict[str, float]) -> str:
    height = 60 + STEP * len(waits)
    said = ", ".join(f"{label(client)} {_time(wait)}" for client, wait in waits.items())
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"  <title>{TITLE}</title>",
        f"  <desc>{escape(said)}.</desc>",
        f"  <style>{STYLE}  </style>",
        f'  <rect width="{WIDTH}" height="{height}" rx="10" style="fill: var(--paper)"/>',
        f'  <text class="head" x="24" y="34">{TITLE}</text>',
    ]
    for number, (client, wait) in enumerate(sorted(waits.items(), key=lambda each: each[1])):
        top, length = 52 + STEP * number, max(2, round(LONGEST * wait / max(waits.values())))
        whose = "ours" if client == "aiodlock" else "others"
        lines += [
            f'  <text x="24" y="{top + 19}">{escape(label(client))}</text>',
            f'  <rect class="{whose}" x="{BARS_AT}" y="{top}" width="{length}" height="26"/>',
            f'  <text x="{BARS_AT + length + 8}" y="{top + 19}">{_time(wait)}</text>',
        ]
    return "\n".join([*lines, "</svg>", ""])


def _time(ms: float) -> str:
    return f"{ms / 1000:.1f} s" if ms >= 1000 else f"{ms / 1000:.2f} s"
