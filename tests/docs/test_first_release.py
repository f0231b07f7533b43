"""The script for the first release must keep up with the texts that it edits."""

import re
import runpy

import pytest

from tests.support.processes.base import ROOT

SCRIPT = ROOT / ".ci/first_release.py"
UNRELEASED = r"is unreleased|been released yet|not on PyPI|path/to/aiodlock|尚未发布"


@pytest.mark.skipif(not SCRIPT.exists(), reason="needs a complete checkout")
def test_script_leaves_no_relative_link_for_pypi_and_nothing_unreleased():
    rewrite = runpy.run_path(str(SCRIPT))["rewrite"]
    texts = rewrite("https://example.org/docs", "https://example.org/repository")
    assert not re.findall(r"\]\((?!https://example\.org/).*", texts[ROOT / "README.md"])
    for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/**/*.py")]:
        text = texts.get(path) or path.read_text("utf-8")
        assert not re.findall(UNRELEASED, text), path
