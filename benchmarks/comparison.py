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

from ._behaviours import ASYNC_CLIENTS, TRIALS, try_one
from ._measure import server_version
from ._overview import label
from ._tables import table
from .adapters import CLIENTS
from .harness import environment as _machine

DOCS: Final = Path(__file__).parents[1] / "docs"
PAGE: Final = DOCS / "explanation" / "comparison.md"
BEHAVIOURS: Final = DOCS / "benchmarks" / "behaviours.json"
BEGIN: Final = "<!-- behaviours: python -m benchmarks.comparison page -->"
END: Final = "<!-- end of behaviours -->"
LIMIT_S: Final = 300.0


def main(arguments: list[str]) -> None:
    """Do what the command line says."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.comparison", description=__doc__)
    parser.add_argument("command", choices=("try", "one", "page"))
    parser.add_argument("client", nargs="?")
    options = parser.parse_args(arguments)
    if options.command == "one":
        json.dump(try_one(options.client), sys.stdout)
    elif options.command == "try":
        BEHAVIOURS.write_text(json.dumps(_try_all(), indent=1) + "\n")
    else:
        PAGE.write_text(filled(PAGE.read_text()))


def filled(page: str) -> str:
    """*page* with its table as the file says."""
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    made = behaviours(json.loads(BEHAVIOURS.read_text()))
    return f"{before}{begin}\n\n{made}\n\n{end}{after}"


def behaviours(told: Mapping[str, Any]) -> str:
    """One line for each lock."""
    about = told["about"]
    rows = (
        (f"{label(client)} {_version(client, about)}", *(outcomes[title] for title in TRIALS))
        for client, outcomes in told["outcomes"].items()
    )
    made = f"Tried on {about['date'][:10]}, {about['python']}, {about['server']}."
    return f"{table(('', *TRIALS), rows)}\n\n{made}"


def _version(client: str, about: Mapping[str, Any]) -> str:
    needs = CLIENTS[client].needs
    distribution = "redis" if client == "redis-py" else needs[0] if needs else client
    return str(about["packages"][distribution])


def _try_all() -> dict[str, Any]:
    """Each in a process of its own; fails if one is not installed."""
    outcomes = {}
    for client in ASYNC_CLIENTS:
        if absence := CLIENTS[client].absence():
            raise SystemExit(f"{client}: {absence}")
        command = [sys.executable, "-W", "ignore", "-m", "benchmarks.comparison", "one", client]
        done = subprocess.run(command, stdout=subprocess.PIPE, timeout=LIMIT_S, check=True)
        outcomes[client] = json.loads(done.stdout)
    about = {**_machine.about(), "server": asyncio.run(server_version())}
    wanted = ("date", "python", "packages", "server")
    return {"about": {key: about[key] for key in wanted}, "outcomes": outcomes}


if __name__ == "__main__":
    main(sys.argv[1:])
