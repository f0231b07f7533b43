"""Prepare the texts for the first release. Usage: `python .ci/first_release.py DOCS REPOSITORY`.

Records both addresses, makes the README's links absolute for PyPI, and corrects whatever says that
aiodlock is unreleased. Then deletes the first release's checklist, this script and its test.
"""

import argparse
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
OWN_FILES = (".ci/first_release.py", "tests/docs/test_first_release.py")
HOSTED_TESTS = (
    "The quick tests also pass on macOS and Linux arm64,\n"
    "and a selection of tests that need no server passes on Windows."
)


def list_edits(docs: str, repository: str) -> list[tuple[str, str, str]]:
    """Return each edit as a glob, a regular expression and its replacement."""
    urls = f'[project.urls]\nDocumentation = "{docs}/"\nRepository = "{repository}"\n\n'
    reporting = f"[private vulnerability reporting]({repository}/security/advisories/new)."
    return [
        # The addresses.
        ("pyproject.toml", r"(?=\[project\.scripts\])", urls),
        ("mkdocs.yml", r"(?=site_description:)", f"site_url: {docs}/\n"),
        # `repo_url` would make each visitor's browser query GitHub.
        ("mkdocs.yml", r"(copyright: .*)", rf'\1 <a href="{repository}">Source code</a>'),
        ("SECURITY.md", r"the private vulnerability reporting feature.*", reporting),
        ("README.md", r"\]\(docs/([^)]*)index\.md", rf"]({docs}/\1"),
        ("README.md", r"\]\(docs/([^)]*)\.md", rf"]({docs}/\1/"),
        ("README.md", r"\]\((?!https?:)", f"]({repository}/blob/main/"),
        # The installation.
        ("README*.md", r'pip install "\.\[', 'pip install "aiodlock['),
        ("README.md", r"In a clone of this repository, install", "Install"),
        ("README.zh-CN.md", r"克隆本仓库后\W", "先"),
        ("docs/*/*.md", r"aiodlock is not on PyPI yet, so .*", "Install aiodlock from PyPI:"),
        ("docs/*/*.md", r"it from a clone of the repository,", "it"),
        ("docs/*/*.md", r"path/to/aiodlock", "aiodlock"),
        ("docs/examples/*.py", r"path/to/aiodlock", "aiodlock"),
        # The status.
        ("README.md", r"is unreleased, and has", "is new, and has"),
        ("README.zh-CN.md", r"尚未发布(\W)也", r"刚刚发布\1"),
        ("SECURITY.md", r"aiodlock has not been released yet\. ", ""),
        ("docs/*/*.md", r"The tests have not run on macOS or Linux arm64\.", HOSTED_TESTS),
        ("docs/*/*.md", r"part of the test suite has run, but", "the tests with a server have run"),
        ("CONTRIBUTING.md", r"Until the first tag, .* After that, put each", "Put each entry"),
        ("CONTRIBUTING.md", r"(?s)Before the first release.*For each release:\n\n", ""),
    ]


def rewrite(docs: str, repository: str) -> dict[Path, str]:
    """Return the new text of each file that changes. Fail if an edit matches nothing."""
    texts: dict[Path, str] = {}
    for glob, pattern, replacement in list_edits(docs, repository):
        has_matched = False
        for path in ROOT.glob(glob):
            text = texts.get(path) or path.read_text("utf-8")
            if re.search(pattern, text):
                texts[path] = re.sub(pattern, replacement, text)
                has_matched = True
        if not has_matched:
            raise SystemExit(f"Nothing was changed, because {glob} no longer has {pattern!r}")
    return texts


def parse_address(text: str) -> str:
    """Return an HTTPS address without a final slash."""
    if not re.fullmatch(r"https://[\w./~-]+", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not an address like https://host/path")
    return text.rstrip("/").removesuffix(".git")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("docs", type=parse_address)
    parser.add_argument("repository", type=parse_address)
    arguments = parser.parse_args()
    for changed_path, new_text in rewrite(arguments.docs, arguments.repository).items():
        changed_path.write_text(new_text, "utf-8")
    for name in OWN_FILES:
        (ROOT / name).unlink()
