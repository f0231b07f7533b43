"""Every rule of the register is held: put out, its test goes red."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter

import pytest

from tests import contract, rules
from tests.mutants import ROOT, Mutant
from tests.rule_runs import Outcome, names_of, outcomes
from tests.rules import PROOFS, REGISTER, RULES, Proof
from tests.worlds import REDIS_RULES

pytestmark = [pytest.mark.deep, pytest.mark.timeout(0)]


@pytest.fixture(scope="module")
def ran(request: pytest.FixtureRequest) -> dict[Proof, Outcome]:
    """What each fault that was asked for came to."""
    asked = [
        item.callspec.params["proof"]
        for item in request.session.items
        if item.path == request.path and hasattr(item, "callspec")
    ]
    return dict(zip(asked, outcomes(asked), strict=True))


@pytest.mark.parametrize("proof", PROOFS, ids=lambda proof: f"{proof.fault.file} {proof.test}")
def test_rule_that_is_put_out_is_noticed(ran: dict[Proof, Outcome], proof: Proof) -> None:
    """And not by a slip of the fault's own."""
    assert ran[proof].is_noticed, ran[proof]


TEST = "core/test_watchdog.py::test_validity_never_moves_its_deadline_back"
ANSWERED = "max(self._answered, deadline)"
CONTROLS = {
    Proof(Mutant("state.py", ANSWERED, "deadline"), TEST): "AssertionError",
    Proof(Mutant("state.py", ANSWERED, f"({ANSWERED})"), TEST): "",
    Proof(Mutant("state.py", "a line that there is not", ""), TEST): "no such text",
    Proof(Mutant("state.py", ANSWERED, "self.there_is_not"), TEST): "there_is_not",
    Proof(Mutant("state.py", ANSWERED, "deadline"), f"{TEST}_not"): "no such test",
}


def test_fault_that_changes_nothing_or_is_none_is_told() -> None:
    """The negative control of the runs: only the first of these counts as noticed."""
    ran = outcomes(list(CONTROLS))
    assert [outcome.is_noticed for outcome in ran] == [True, False, False, False, False]
    for outcome, expected in zip(ran, CONTROLS.values(), strict=True):
        assert expected in outcome.text
        assert bool(expected) == bool(outcome.text)


def test_error_within_a_group_and_of_raises_is_found() -> None:
    """As task groups raise it, and as `raises` does where nothing was raised."""
    group = BaseExceptionGroup("", [ValueError(), ExceptionGroup("", [AssertionError()])])
    assert {"ValueError", "AssertionError"} <= set(names_of(group))
    with pytest.raises(pytest.fail.Exception) as failed:
        pytest.fail("as raises does")
    assert names_of(failed.value) == ["AssertionError"]


def test_every_rule_has_a_proof_and_every_test_exists() -> None:
    """Also those that apply their faults themselves."""
    assert [rule.sentence for rule in RULES if not rule.proofs] == []
    assert [rule for rule, n in Counter(rule.sentence for rule in RULES).items() if n > 1] == []
    tests = {f"tests/{proof.test}" for rule in RULES for proof in rule.proofs}
    command = [sys.executable, "-m", "pytest", "-m", "", "--collect-only", "-q", "-n", "0"]
    files = {test.partition("::")[0] for test in tests}
    done = subprocess.run([*command, *files], cwd=ROOT, capture_output=True, text=True, check=True)
    assert tests - set(re.findall(r"^tests/.*$", done.stdout, re.MULTILINE)) == set()


def test_register_is_written_as_it_is_read() -> None:
    """So that a program may write down another test."""
    assert rules.written(RULES) == REGISTER.read_text()


def test_every_rule_of_a_stores_contract_has_a_fault() -> None:
    """Of those that apply to one store at least."""
    of_contract = [proof.test for proof in PROOFS if "_keeps_the_contract[" in proof.test]
    noticed = {test.partition("[")[2].removesuffix("]") for test in of_contract}
    assert noticed == {*contract.RULES, *(rule.__name__ for rule in REDIS_RULES)}
