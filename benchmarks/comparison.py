"""How locks behave in trouble: a table of docs/explanation/comparison.md.

`python -m benchmarks.comparison try` tries every lock again, and `page` writes the table.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from ._behaviours import ASYNC_CLIENTS, TRIALS, run_trials_on_new_server
from ._measure import get_server_version
from ._overview import get_library_label
from ._tables import format_table
from .adapters import CLIENTS
from .harness import environment

DOCS_DIR: Final = Path(__file__).parents[1] / "docs"
PAGE_PATH: Final = DOCS_DIR / "explanation" / "comparison.md"
RESULTS_PATH: Final = DOCS_DIR / "benchmarks" / "behaviours.json"
BEGIN_MARKER: Final = "<!-- behaviours: python -m benchmarks.comparison page -->"
END_MARKER: Final = "<!-- end of behaviours -->"
SUBPROCESS_TIMEOUT_S: Final = 300.0


def main(argv: list[str]) -> None:
    """Do what the command line says."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.comparison", description=__doc__)
    parser.add_argument("command", choices=("try", "one", "page"))
    parser.add_argument("client", nargs="?")
    options = parser.parse_args(argv)
    if options.command == "one":
        json.dump(run_trials_on_new_server(options.client), sys.stdout)
    elif options.command == "try":
        RESULTS_PATH.write_text(json.dumps(_run_all_trials(), indent=1) + "\n")
    else:
        PAGE_PATH.write_text(render_page(PAGE_PATH.read_text()))


def render_page(page: str) -> str:
    """*page* with its table as the file says."""
    before, begin, rest = page.partition(BEGIN_MARKER)
    _, end, after = rest.partition(END_MARKER)
    rendered = render_table(json.loads(RESULTS_PATH.read_text()))
    return f"{before}{begin}\n\n{rendered}\n\n{end}{after}"


def render_table(results: Mapping[str, Any]) -> str:
    """One line for each lock."""
    environment_info = results["about"]
    rows = (
        (
            f"{get_library_label(client)} {_get_client_version(client, environment_info)}",
            *(outcomes[title] for title in TRIALS),
        )
        for client, outcomes in results["outcomes"].items()
    )
    caption = f"Tried on {environment_info['date'][:10]}, {environment_info['python']}, {environment_info['server']}."
    return f"{format_table(('', *TRIALS), rows)}\n\n{caption}"


def _get_client_version(client: str, environment_info: Mapping[str, Any]) -> str:
    requirement = CLIENTS[client].requirement
    distribution = "redis" if client == "redis-py" else requirement[0] if requirement else client
    return str(environment_info["packages"][distribution])


def _run_all_trials() -> dict[str, Any]:
    """Each in a process of its own; fails if one is not installed."""
    outcomes = {}
    for client in ASYNC_CLIENTS:
        if reason := CLIENTS[client].get_skip_reason():
            raise SystemExit(f"{client}: {reason}")
        command = [sys.executable, "-W", "ignore", "-m", "benchmarks.comparison", "one", client]
        process = subprocess.run(
            command, stdout=subprocess.PIPE, timeout=SUBPROCESS_TIMEOUT_S, check=True
        )
        outcomes[client] = json.loads(process.stdout)
    environment_info = {
        **environment.describe_environment(),
        "server": asyncio.run(get_server_version()),
    }
    keys = ("date", "python", "packages", "server")
    return {"about": {key: environment_info[key] for key in keys}, "outcomes": outcomes}


if __name__ == "__main__":
    main(sys.argv[1:])
