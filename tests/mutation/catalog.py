"""Reads `cases.txt`, which lists the design rules and the mutations that break each rule.

`python -m tests.mutation.catalog` applies each mutation and runs its recorded test. If that test
passes or no longer exists, the command searches the quick tests for one that fails and records it
in `cases.txt`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from tests.mutation.mutant import SourceMutation

CATALOG_PATH: Final = Path(__file__).with_name("cases.txt")


class MutationCase(NamedTuple):
    """A mutation and the test that detects it. `mutation` is None if the test applies its own."""

    mutation: SourceMutation | None
    test: str


class DesignRule(NamedTuple):
    """A design rule and the cases that show that the tests enforce it."""

    description: str
    cases: tuple[MutationCase, ...]


def parse_catalog(text: str) -> list[DesignRule]:
    """Parse one paragraph per rule: a description, then test IDs, file paths and diff lines."""
    return [_parse_rule(*paragraph.splitlines()) for paragraph in text.strip("\n").split("\n\n")]


def _parse_rule(description: str, *lines: str) -> DesignRule:
    cases: list[MutationCase] = []
    test = file = ""
    old: list[str] = []
    new: list[str] = []
    for line, next_line in zip(lines, (*lines[1:], ""), strict=True):
        if line.startswith("-"):
            old.append(line[1:])
        elif line.startswith("+"):
            new.append(line[1:])
            if not next_line.startswith("+"):
                cases.append(
                    MutationCase(SourceMutation(file, "\n".join(old), "\n".join(new)), test)
                )
                old, new = [], []
        elif "::" not in line:
            file = line
        else:
            test = line
            if "::" in next_line or not next_line:
                cases.append(MutationCase(None, test))
    return DesignRule(description, tuple(cases))


def format_catalog(rules: list[DesignRule]) -> str:
    """Format `rules` as text that `parse_catalog` can read."""
    lines = []
    for description, cases in rules:
        lines += ["", description]
        test = file = ""
        for case in cases:
            if case.test != test:
                test, file = case.test, ""
                lines.append(test)
            if case.mutation is None:
                continue
            if case.mutation.file != file:
                file = case.mutation.file
                lines.append(file)
            lines += [f"-{line}" for line in case.mutation.old.split("\n")]
            lines += [f"+{line}" for line in case.mutation.new.split("\n")]
    return "\n".join([*lines[1:], ""])


RULES: Final = parse_catalog(CATALOG_PATH.read_text())
CASES: Final = [case for rule in RULES for case in rule.cases if case.mutation]


def main() -> None:
    """Run every case, and look for another test for each undetected mutation."""
    from tests.mutation import runner

    replacements = {}
    for case, result in zip(CASES, runner.run_cases(CASES), strict=True):
        if not result.is_detected:
            print(f"{case}\n  not detected: {result.text or 'the test passed'}", flush=True)
            replacements[case] = test = runner.find_detecting_test(case)
            print(f"  now detected by {test}", flush=True)
    rules = [
        DesignRule(
            rule.description,
            tuple(MutationCase(p.mutation, replacements.get(p) or p.test) for p in rule.cases),
        )
        for rule in RULES
    ]
    CATALOG_PATH.write_text(format_catalog(rules))
    print(
        f"{len(RULES)} rules, {len(CASES)} mutations, {len(replacements)} needed a different test"
    )


if __name__ == "__main__":
    main()
