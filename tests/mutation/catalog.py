"""The rules of the design, each with the faults that put it out: `cases.txt`, read.

`python -m tests.mutation.catalog` takes each fault into the code and runs the test that noticed it last time.
Where that one is green, or gone, it looks for another in all quick tests, and writes it down.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from tests.mutation.mutant import Mutant

REGISTER: Final = Path(__file__).with_name("cases.txt")


class Proof(NamedTuple):
    """A fault, and the test that fails by it; None: the test applies its own."""

    fault: Mutant | None
    test: str


class Rule(NamedTuple):
    """A sentence of the design, and what shows that the tests hold it."""

    sentence: str
    proofs: tuple[Proof, ...]


def read(text: str) -> list[Rule]:
    """A paragraph for each rule: the sentence, a test, a file, and its lines as in a diff."""
    return [_rule(*paragraph.splitlines()) for paragraph in text.strip("\n").split("\n\n")]


def _rule(sentence: str, *lines: str) -> Rule:
    proofs: list[Proof] = []
    test = file = ""
    old: list[str] = []
    new: list[str] = []
    for line, following in zip(lines, (*lines[1:], ""), strict=True):
        if line.startswith("-"):
            old.append(line[1:])
        elif line.startswith("+"):
            new.append(line[1:])
            if not following.startswith("+"):
                proofs.append(Proof(Mutant(file, "\n".join(old), "\n".join(new)), test))
                old, new = [], []
        elif "::" not in line:
            file = line
        else:
            test = line
            if "::" in following or not following:
                proofs.append(Proof(None, test))
    return Rule(sentence, tuple(proofs))


def written(rules: list[Rule]) -> str:
    """The text of which `read` makes them."""
    lines = []
    for sentence, proofs in rules:
        lines += ["", sentence]
        test = file = ""
        for proof in proofs:
            if proof.test != test:
                test, file = proof.test, ""
                lines.append(test)
            if proof.fault is None:
                continue
            if proof.fault.file != file:
                file = proof.fault.file
                lines.append(file)
            lines += [f"-{line}" for line in proof.fault.old.split("\n")]
            lines += [f"+{line}" for line in proof.fault.new.split("\n")]
    return "\n".join([*lines[1:], ""])


RULES: Final = read(REGISTER.read_text())
PROOFS: Final = [proof for rule in RULES for proof in rule.proofs if proof.fault]


def main() -> None:
    """Run every fault; write down another test where one is not noticed."""
    from tests.mutation import runner as rule_runs

    found = {}
    for proof, outcome in zip(PROOFS, rule_runs.outcomes(PROOFS), strict=True):
        if not outcome.is_noticed:
            print(f"{proof}\n  not noticed: {outcome.text or 'it passed'}", flush=True)
            found[proof] = test = rule_runs.who_notices(proof)
            print(f"  now by {test}", flush=True)
    rules = [
        Rule(rule.sentence, tuple(Proof(p.fault, found.get(p) or p.test) for p in rule.proofs))
        for rule in RULES
    ]
    REGISTER.write_text(written(rules))
    print(f"{len(RULES)} rules, {len(PROOFS)} faults, {len(found)} of them not noticed as before")


if __name__ == "__main__":
    main()
