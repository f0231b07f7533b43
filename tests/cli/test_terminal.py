"""Escaping, tables and colors in the CLI."""

from __future__ import annotations

import io
import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from tests.support.internals import Cell, Tone, can_colour, harmless, quoted, span, table


@given(st.text(st.characters(), max_size=30))
def test_harmless_text_is_one_printable_line(text: str) -> None:
    """Whatever was in it, bytes that are no text, too."""
    shown = harmless(text)
    assert shown.isprintable()
    assert shown == shown.strip(" ")


@given(st.text("a\\\n\x1b\x80n x2e0\u202e", max_size=8), st.text("a\\\n\x1bnx 2e0", max_size=8))
def test_harmless_texts_of_different_names_differ(one: str, other: str) -> None:
    """An operator must know which name is meant."""
    assert (harmless(one) == harmless(other)) == (one == other)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("invoice:42", "invoice:42"),
        ("日本 語", "日本 語"),
        ("a\nb\tc\rd", r"a\nb\tc\rd"),
        ("\x1b[31m", r"\e[31m"),
        ("a\\n", r"a\\n"),
        ("\u202eabc\u200b", r"\u202eabc\u200b"),
        ("\U000e0041", r"\U000e0041"),
        ("\udcff", r"\xff"),
        (" a b ", r"\x20a b\x20"),
        ("  ", r"\x20\x20"),
        ("", ""),
    ],
)
def test_harmless_writes_what_a_terminal_acts_on_as_an_escape(text: str, shown: str) -> None:
    assert harmless(text) == shown
    assert quoted(text) == f"'{shown}'"


@pytest.mark.parametrize("name", ["two\nlines", "\x1b[31m", "a\\nb", "\u202e日本", " a "])
def test_harmless_text_can_be_given_back_through_a_shell(name: str) -> None:
    """Within `$'...'`."""
    command = ["bash", "-c", f"printf %s $'{harmless(name)}'"]
    environment = {"LC_ALL": "C.UTF-8", "PATH": "/usr/bin:/bin"}
    done = subprocess.run(command, capture_output=True, check=True, env=environment)
    assert done.stdout.decode() == name


def test_table_with_wide_characters_stays_aligned() -> None:
    rows = [[Cell("日本"), Cell("x")], [Cell("abcde"), Cell("x")]]
    lines = table(("a", "b"), rows, coloured=False)
    assert [cell_len(line[: line.rindex(line[-1])]) for line in (lines[0], *lines[2:])] == [7, 7, 7]


@pytest.mark.parametrize("name", ["app:lock:42", "a[b]", "[/x]", "[red]a[/red]", "a\\[b]"])
def test_table_does_not_interpret_markup_or_emoji_codes(name: str) -> None:
    assert table((name,), [[Cell(name)]], coloured=False) == [name, "-" * len(name), name]


@pytest.mark.parametrize("variable", ["COLUMNS=20", "TERM=dumb", "FORCE_COLOR=1"])
def test_table_without_a_width_is_never_truncated(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(*variable.split("="))
    rows = [[Cell("long name " * 100 + "end"), Cell("7", Tone.BAD)]]
    lines = table(("name", "n"), rows, coloured=False, may_cut=(0,))
    assert lines[2:] == [f"{rows[0][0].text}  7"]


def test_narrow_table_truncates_only_the_allowed_columns() -> None:
    rows = [[Cell("a name that is long"), Cell("1796036624600362"), Cell("7")]]
    head = ("name", "fencing token", "queue")
    fits, narrow = (
        table(head, rows, coloured=False, columns=columns, may_cut=(0,)) for columns in (80, 40)
    )
    assert fits == table(head, rows, coloured=False)
    assert narrow == [
        "name             fencing token     queue",
        "---------------  ----------------  -----",
        "a name that is…  1796036624600362      7",
    ]


@pytest.mark.parametrize("columns", [5, 10, 20])
def test_table_that_cannot_fit_keeps_names_visible_and_numbers_whole(columns: int) -> None:
    rows = [[Cell("a name that is long"), Cell("1796036624600362")]]
    (*_, line) = table(("name", "token"), rows, coloured=False, columns=columns, may_cut=(0,))
    assert line == "a name …  1796036624600362"


def test_large_table_looks_the_same_without_using_rich_for_layout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    head = ("name", "queue", "holder")
    rows = [[Cell("日本語"), Cell("7"), Cell("[b]")], [Cell("e\u0301"), Cell("-"), Cell("")]]
    small = table(head, rows, coloured=False)
    monkeypatch.setattr("rich.table.Table", None)
    assert table(head, rows * 500, coloured=False) == small[:2] + small[2:] * 500


def test_table_with_colours_stays_aligned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    rows = [[Cell("one"), Cell("7", Tone.BAD)], [Cell("three"), Cell("1234")]]
    lines = table(("lock", "n"), rows, coloured=True)
    assert lines == ["lock   n", "-----  ----", "one    \x1b[31m   7\x1b[0m", "three  1234"]


@pytest.mark.parametrize(
    ("is_terminal", "term", "no_color", "is_wanted"),
    [
        (True, "xterm", "", True),
        (False, "xterm", "", False),
        (True, "dumb", "", False),
        (True, "xterm", "1", False),
    ],
)
def test_colour_is_for_terminals_whose_user_wants_it(
    is_terminal: bool, term: str, no_color: str, is_wanted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NO_COLOR and dumb terminals are respected."""
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    monkeypatch.setenv("TERM", term)
    monkeypatch.setenv("NO_COLOR", no_color)
    stream = io.StringIO()
    monkeypatch.setattr(stream, "isatty", lambda: is_terminal)
    assert bool(can_colour(stream)) is is_wanted


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0.04, "0.0 s"),
        (59.94, "59.9 s"),
        (59.96, "1 min 0 s"),
        (60, "1 min 0 s"),
        (3599, "59 min 59 s"),
        (3600, "1 h 0 min"),
        (86399, "23 h 59 min"),
        (90000, "1 d 1 h"),
    ],
)
def test_span_is_told_in_the_two_largest_units(seconds: float, words: str) -> None:
    assert span(seconds) == words
