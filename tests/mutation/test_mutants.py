"""The mutation suite: each mutation in `cases.txt` must make its test fail."""

from __future__ import annotations

import pytest

from tests.mutation.catalog import PROOFS, Proof
from tests.mutation.mutant import Mutant
from tests.mutation.runner import Outcome, outcomes

pytestmark = [pytest.mark.deep, pytest.mark.mutation, pytest.mark.timeout(0)]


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
    Proof(Mutant("aiodlock/_core/state.py", ANSWERED, "deadline"), TEST): "AssertionError",
    Proof(Mutant("aiodlock/_core/state.py", ANSWERED, f"({ANSWERED})"), TEST): "",
    Proof(Mutant("aiodlock/_core/state.py", "a line that there is not", ""), TEST): "no such text",
    Proof(Mutant("aiodlock/_core/state.py", ANSWERED, "self.there_is_not"), TEST): "there_is_not",
    Proof(Mutant("aiodlock/_core/state.py", ANSWERED, "deadline"), f"{TEST}_not"): "no such test",
}


def test_fault_that_changes_nothing_or_is_none_is_told() -> None:
    """The negative control of the runs: only the first of these counts as noticed."""
    ran = outcomes(list(CONTROLS))
    assert [outcome.is_noticed for outcome in ran] == [True, False, False, False, False]
    for outcome, expected in zip(ran, CONTROLS.values(), strict=True):
        assert expected in outcome.text
        assert bool(expected) == bool(outcome.text)
