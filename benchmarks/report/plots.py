"""Bar chart of the longest wait for a contended lock, by library."""

from __future__ import annotations

from html import escape
from pathlib import Path
from typing import Final

from ..harness.results import BenchmarkResults
from .markdown import get_library_label, get_measured_libraries, get_summary

FILE_NAME: Final = "longest-wait.svg"
SCENARIO: Final = "handoff-100"
METRIC: Final = "longest_wait_ms"
TITLE: Final = "Longest wait with 100 tasks competing for one lock"
WIDTH, BAR_X, MAX_BAR_WIDTH, ROW_HEIGHT = 600, 184, 334, 36
STYLE: Final = """
    svg { --paper: #ffffff; --text: #1f2430; --aiodlock: #15803d; --others: #98a1b3; }
    @media (prefers-color-scheme: dark) {
      svg { --paper: #1b1f2a; --text: #eef1f7; --aiodlock: #6fd08c; --others: #6b7488; }
    }
    text { font: 15px system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif; fill: var(--text); }
    .head { font-weight: 600; font-size: 17px; }
    @media (max-width: 480px) { text { font-size: 17px; } }
    .aiodlock { fill: var(--aiodlock); }
    .others { fill: var(--others); }
"""  # noqa: E501


def write_plots(results: BenchmarkResults, directory: Path) -> list[Path]:
    """Write the chart as a self-contained SVG, if its scenario was measured. Return the paths."""
    waits = {}
    for client in get_measured_libraries(results):
        summary = get_summary(results, SCENARIO, client, METRIC)
        if summary is not None:
            waits[client] = summary.median
    if not waits:
        return []
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / FILE_NAME
    path.write_text(_render_svg(waits))
    return [path]


def _render_svg(waits: dict[str, float]) -> str:
    height = 60 + ROW_HEIGHT * len(waits)
    description = ", ".join(
        f"{get_library_label(client)} {_format_duration(wait)}" for client, wait in waits.items()
    )
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"  <title>{TITLE}</title>",
        f"  <desc>{escape(description)}.</desc>",
        f"  <style>{STYLE}  </style>",
        f'  <rect width="{WIDTH}" height="{height}" rx="10" style="fill: var(--paper)"/>',
        f'  <text class="head" x="24" y="34">{TITLE}</text>',
    ]
    for index, (client, wait) in enumerate(sorted(waits.items(), key=lambda item: item[1])):
        top, length = (
            52 + ROW_HEIGHT * index,
            max(2, round(MAX_BAR_WIDTH * wait / max(waits.values()))),
        )
        css_class = "aiodlock" if client == "aiodlock" else "others"
        lines += [
            f'  <text x="24" y="{top + 19}">{escape(get_library_label(client))}</text>',
            f'  <rect class="{css_class}" x="{BAR_X}" y="{top}" width="{length}" height="26"/>',
            f'  <text x="{BAR_X + length + 8}" y="{top + 19}">{_format_duration(wait)}</text>',
        ]
    return "\n".join([*lines, "</svg>", ""])


def _format_duration(ms: float) -> str:
    return f"{ms / 1000:.1f} s" if ms >= 1000 else f"{ms / 1000:.2f} s"
