"""The page that compares: its table says what was tried, and nothing else."""

from __future__ import annotations

import json

import pytest

from aiodlock.testing import lock_server
from benchmarks._behaviours import ASYNC_CLIENTS, TRIALS, tried
from benchmarks.comparison import BEGIN, BEHAVIOURS, END, PAGE, filled, main
from benchmarks.comparison import behaviours as table_of

pytestmark = pytest.mark.realtime  # UNCONVERTED


def told() -> dict[str, dict[str, dict[str, str]]]:
    """The file that the first table is made from."""
    made: dict[str, dict[str, dict[str, str]]] = json.loads(BEHAVIOURS.read_text())
    return made


def test_page_says_what_the_file_says() -> None:
    """No word of the table was written by hand."""
    text = PAGE.read_text()
    assert text.count(BEGIN) == text.count(END) == 1
    assert filled(text) == text


def test_every_client_was_tried_in_every_trial() -> None:
    """None is left out because it did badly, or well."""
    outcomes = told()["outcomes"]
    assert list(outcomes) == list(ASYNC_CLIENTS)
    assert all(list(each) == list(TRIALS) for each in outcomes.values())


def test_table_names_each_client_with_its_version() -> None:
    """A reader with another version knows."""
    lines = table_of(told()).splitlines()
    assert lines[2].startswith(f"| aiodlock {told()['about']['packages']['aiodlock']} |")
    assert len(lines) == 2 + len(ASYNC_CLIENTS) + 2


@pytest.mark.deep
@pytest.mark.parametrize("client", ["aiodlock", "redis-py"])
async def test_client_tried_again_does_what_the_page_says(client: str) -> None:
    """The trials find the same now; redis-py's lock shows that they can find a fault."""
    with lock_server() as server:
        assert await tried(client, server) == told()["outcomes"][client]


def test_unknown_command_is_refused() -> None:
    with pytest.raises(SystemExit):
        main(["nonsense"])
