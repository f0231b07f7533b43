"""The mutation suite: each mutation in `cases.txt` must make its test fail."""

from __future__ import annotations

import pytest

from tests.mutation.catalog import CASES, MutationCase
from tests.mutation.mutant import SourceMutation
from tests.mutation.runner import MutationResult, run_cases

pytestmark = [pytest.mark.deep, pytest.mark.mutation, pytest.mark.timeout(0)]


@pytest.fixture(scope="module")
def ran(request: pytest.FixtureRequest) -> dict[MutationCase, MutationResult]:
    """Run the selected cases and return their results."""
    asked = [
        item.callspec.params["proof"]
        for item in request.session.items
        if item.path == request.path and hasattr(item, "callspec")
    ]
    return dict(zip(asked, run_cases(asked), strict=True))


@pytest.mark.parametrize("proof", CASES, ids=lambda proof: f"{proof.mutation.file} {proof.test}")
def test_rule_that_is_put_out_is_noticed(
    ran: dict[MutationCase, MutationResult], proof: MutationCase
) -> None:
    assert ran[proof].is_detected, ran[proof]


CONTROL_TEST = "core/test_watchdog.py::test_validity_never_moves_its_deadline_back"
CONTROL_SNIPPET = "max(self._confirmed_deadline, deadline)"
CONTROL_CASES = {
    MutationCase(
        SourceMutation("aiodlock/_core/state.py", CONTROL_SNIPPET, "deadline"), CONTROL_TEST
    ): "AssertionError",
    MutationCase(
        SourceMutation("aiodlock/_core/state.py", CONTROL_SNIPPET, f"({CONTROL_SNIPPET})"),
        CONTROL_TEST,
    ): "",
    MutationCase(
        SourceMutation("aiodlock/_core/state.py", "text that is not in the file", ""), CONTROL_TEST
    ): "must occur exactly once",
    MutationCase(
        SourceMutation("aiodlock/_core/state.py", CONTROL_SNIPPET, "self.missing_attribute"),
        CONTROL_TEST,
    ): "missing_attribute",
    MutationCase(
        SourceMutation("aiodlock/_core/state.py", CONTROL_SNIPPET, "deadline"),
        f"{CONTROL_TEST}_missing",
    ): "no such test",
}


def test_fault_that_changes_nothing_or_is_none_is_told() -> None:
    """Negative control: only the first of the control cases counts as detected."""
    ran = run_cases(list(CONTROL_CASES))
    assert [outcome.is_detected for outcome in ran] == [True, False, False, False, False]
    for outcome, expected in zip(ran, CONTROL_CASES.values(), strict=True):
        assert expected in outcome.text
        assert bool(expected) == bool(outcome.text)
