"""Runs our tests in processes of their own, with at most one fault each."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

import pytest
from _pytest.runner import runtestprotocol

from tests.mutation.catalog import Proof
from tests.mutation.mutant import ROOT, Mutant

# Most of a test's time is waiting, so that there may be more processes than cores.
PROCESSES: Final = 6
RUN_LIMIT_S: Final = 20.0
ALL_LIMIT_S: Final = 900.0
# What a fault raises that is none, but a slip in its text.
_SLIPS: Final = {"NameError", "AttributeError", "ImportError", "TypeError"}

_TOLD: Final = pytest.StashKey[list[BaseException]]()


class Outcome(NamedTuple):
    """What the test of a fault came to; that it passes without one is seen where it runs itself.

    Attributes:
        errors: The types of what failed, with their bases.
        text: The first line of that.
    """

    errors: list[str]
    text: str

    @property
    def is_noticed(self) -> bool:
        """Whether the fault, and no slip in its text, turns the test red."""
        return bool(self.errors) and not _SLIPS & set(self.errors)


def outcomes(proofs: Sequence[Proof]) -> list[Outcome]:
    """Run the test of each of these proofs with its fault.

    Raises:
        AssertionError: A process failed as a whole, or did not end.
    """
    tests: dict[str, list[int]] = {}
    for number, proof in enumerate(proofs):
        tests.setdefault(proof.test, []).append(number)
    in_order = sorted(tests.values(), key=len, reverse=True)
    shares = [share for start in range(PROCESSES) if (share := in_order[start::PROCESSES])]
    with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
        runs = []
        for index, share in enumerate(shares):
            asked = Path(place, f"{index}.json")
            numbers = [number for test in share for number in test]
            asked.write_text(json.dumps([(number, proofs[number]) for number in numbers]))
            files = {f"tests/{proofs[number].test.partition('::')[0]}" for number in numbers}
            # Whole files, for pytest stops at a test that there is not.
            process = subprocess.Popen(
                _pytest("-m", "", "--faults", str(asked), *sorted(files)),
                cwd=ROOT,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            stack.callback(process.communicate)
            stack.callback(process.kill)
            runs.append((process, asked))
        ended: dict[int, Outcome] = {}
        end = time.monotonic() + ALL_LIMIT_S
        for process, asked in runs:
            output, _ = process.communicate(timeout=max(0.0, end - time.monotonic()))
            assert process.returncode == 0, output
            ended |= {
                number: Outcome(*outcome) for number, outcome in json.loads(asked.read_text())
            }
        return [ended[number] for number in range(len(proofs))]


def who_notices(proof: Proof) -> str | None:
    """The first of the quick tests that fails by the fault; None: there is none."""
    with tempfile.TemporaryDirectory() as place:
        asked = Path(place, "fault.json")
        asked.write_text(json.dumps([(0, proof)]))
        options = ("--maxfail=1", "--faults-in-all", str(asked))
        done = subprocess.run(
            _pytest(*options), cwd=ROOT, capture_output=True, text=True, check=False
        )
    failed = re.search(r"^FAILED tests/(.*?)(?: - |$)", done.stdout, re.MULTILINE)
    return None if failed is None else failed[1]


def _pytest(*arguments: str) -> list[str]:
    # A native traceback, for CPython 3.11 may fail to parse what pytest would show.
    plugin = ("-p", "tests.mutation.runner", "-p", "no:cacheprovider", "-q", "--tb=native")
    return [sys.executable, "-m", "pytest", *plugin, "--timeout=0", *arguments]


# From here on a plugin of the process with the faults.


class StuckError(Exception):
    """A test with a fault hangs."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """How the process is told what to do."""
    parser.addoption("--faults")
    parser.addoption("--faults-in-all")


def pytest_configure(config: pytest.Config) -> None:
    """One fault for all tests."""
    if place := config.getoption("--faults-in-all"):
        ((_, (fault, _)),) = json.loads(Path(place).read_text())
        stack = ExitStack()
        stack.enter_context(Mutant(*fault).applied())
        config.add_cleanup(stack.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Each test with each of its faults."""
    if not (place := session.config.getoption("--faults")):
        return None
    items = {item.nodeid: item for item in session.items if isinstance(item, pytest.Function)}
    told = [
        (number, _run(items.get(f"tests/{test}"), Mutant(*fault)))
        for number, (fault, test) in json.loads(Path(place).read_text())
    ]
    Path(place).write_text(json.dumps(told))
    session.testsfailed = 0
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    """No test hangs for ever."""

    def stuck(signum: int, frame: FrameType | None) -> None:
        raise StuckError(f"it hangs for {RUN_LIMIT_S} s")

    before = signal.signal(signal.SIGALRM, stuck)
    # Again and again, for the loop may take an exception for that of a callback.
    signal.setitimer(signal.ITIMER_REAL, RUN_LIMIT_S, 1.0)
    try:
        return (yield)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


# Nor does its end: the alarm may have broken off the callback that a fixture waits for.
pytest_runtest_teardown = pytest_runtest_call


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[Any]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keep what was raised, at the end of a test's fixtures too."""
    if call.excinfo is not None:
        item.stash.setdefault(_TOLD, []).append(call.excinfo.value)
    return (yield)


def _run(item: pytest.Function | None, mutation: Mutant) -> tuple[list[str], str]:
    """Run a test with a mutation. Return the names of the error types and the first error."""
    if item is None:
        return [], "no such test"
    item.stash[_TOLD] = []
    item._initrequest()
    with ExitStack() as stack:
        try:
            stack.enter_context(mutation.applied())
        except Exception as error:
            return [], repr(error)
        # Tear down all fixtures after the test, except for the session's servers.
        following: Any = item.session
        if mutation.is_sql:
            # PostgreSQL keeps the functions it was set up with, so this test needs its own server.
            item.session._setupstate.teardown_exact(None)
            following = None
        setup, *_ = runtestprotocol(item, log=False, nextitem=following)
    told = item.stash[_TOLD]
    if setup.failed and mutation.is_sql:  # Invalid SQL must not count as a detected mutation.
        return [], f"setup failed: {told[0]!r}"
    errors = [name for error in told for name in names_of(error)]
    return errors, repr(told[0])[:200] if told else ""


def names_of(error: BaseException) -> list[str]:
    """The names of an error's types, those within a group too."""
    if isinstance(error, BaseExceptionGroup):
        return [name for inner in error.exceptions for name in names_of(inner)]
    if isinstance(error, pytest.fail.Exception):  # As `raises` does where nothing was raised.
        return ["AssertionError"]
    return [cls.__name__ for cls in type(error).__mro__]
