"""Literal examples of the stored format.

Different versions of aiodlock share locks during a rolling upgrade, so these strings must not
change.
"""

import re

import pytest

from tests.support.internals import HandOverTicket, _tokens

CLIENT_ID = "0123456789abcdef0123456789abcdef"
HOLDER = "web-1:0123456789abcdef0123456789abcdef"
TICKET_TEXT = "d2ViLTE6MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY6NDUvMDcgaW52b2ljZSB-fn4gNDI"


def test_holder_format() -> None:
    assert _tokens.format_holder("web-1", CLIENT_ID) == HOLDER
    assert _tokens.shorten_holder(HOLDER, 4) == "web-1:0123"
    assert re.fullmatch("[0-9a-f]{32}", _tokens.generate_client_id())


@pytest.mark.parametrize(
    ("suffix", "owner_token", "access", "limit"),
    [
        ("", f"{HOLDER}:45", None, 1),
        (_tokens.READ_SUFFIX, f"{HOLDER}:45r", "read", 1),
        (_tokens.WRITE_SUFFIX, f"{HOLDER}:45w", "write", 1),
        (_tokens.format_semaphore_suffix(12), f"{HOLDER}:45s12", "permit", 12),
    ],
    ids=["exclusive", "read", "write", "semaphore"],
)
def test_lease_format(suffix: str, owner_token: str, access: str | None, limit: int) -> None:
    assert _tokens.format_owner_token(HOLDER, 45, suffix) == owner_token
    assert _tokens.parse_holder(owner_token) == HOLDER
    assert _tokens.parse_access_mode(owner_token) == access
    assert _tokens.parse_permits(owner_token) == limit
    assert not _tokens.is_partition_member_token(owner_token)

    value = f"{owner_token}/7"
    assert _tokens.format_lock_value(owner_token, 7) == value
    assert _tokens.parse_lock_value(value) == (owner_token, 7, HOLDER)
    assert _tokens.parse_owner_token(value) == owner_token
    assert _tokens.parse_fencing_token(value) == 7
    assert _tokens.describe_holder(value) == HOLDER
    assert _tokens.is_owned_by(value, owner_token)
    assert not _tokens.is_owned_by(value, f"{HOLDER}:4")
    assert not _tokens.is_cooldown(value)
    assert not _tokens.is_ticket(value)


def test_cooldown_format() -> None:
    assert _tokens.make_cooldown_token(f"{HOLDER}:45") == f"{HOLDER}:0"
    assert _tokens.is_cooldown(f"{HOLDER}:0/7")
    assert not _tokens.is_cooldown(f"{HOLDER}:40/7")


def test_partition_member_format() -> None:
    assert _tokens.to_partition_token_number(45) == 50000000000000000045
    assert _tokens.is_partition_member_token(f"{HOLDER}:50000000000000000045r")
    assert not _tokens.is_partition_member_token(
        f"{HOLDER}:18446744073709551615r"
    )  # The largest secret.


def test_ticket_format() -> None:
    assert re.fullmatch(f"{HOLDER}:[1-9][0-9]*/07", HandOverTicket.create("a", HOLDER, 7).value)

    ticket = HandOverTicket("invoice ~~~ 42", f"{HOLDER}:45/07")
    assert str(ticket) == TICKET_TEXT
    assert HandOverTicket.parse(TICKET_TEXT) == ticket
    assert ticket.fencing_token == 7
    assert _tokens.is_ticket(ticket.value)
    assert _tokens.parse_lock_value(ticket.value) == (f"{HOLDER}:45", 7, HOLDER)
    assert not _tokens.is_ticket(f"{HOLDER}:45/0")  # A lease without a fencing token.
    assert not _tokens.is_ticket(f"{HOLDER}:0/07")


def test_adopted_lease_format() -> None:
    ticket = HandOverTicket("a", f"{HOLDER}:45/01700000000000007")
    assert ticket.make_adopter_token(HOLDER, 990000000123) == f"{HOLDER}:00000000070000000123"
    assert ticket.is_adopted_by(f"{HOLDER}:00000000070000000123/1700000000000008")
    assert not ticket.is_adopted_by(f"{HOLDER}:00000000060000000123/1700000000000008")


@pytest.mark.parametrize(
    "text", ["", CLIENT_ID, f"{HOLDER}:45", f"{HOLDER}:45x/7", f"{HOLDER}:45/7\n", "web:01:45/7"]
)
def test_other_values_are_not_parsed(text: str) -> None:
    assert _tokens.parse_lock_value(text) is None
