"""The alert rules of the documentation, and Prometheus's tool for testing them."""

import shutil
import subprocess
from pathlib import Path

RULES_FILE = Path(__file__).parents[2] / "docs/operations/alerts.yml"
GUIDE = RULES_FILE.with_name("observability.md").read_text("utf-8")


def run_promtool(*arguments: str | Path) -> None:
    assert shutil.which("promtool"), "promtool is missing; run `source .ci/install-servers`"
    result = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
