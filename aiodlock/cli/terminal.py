"""Escaping of untrusted text for terminals, and formatting of durations."""

from __future__ import annotations

from typing import Final

_SHORT_ESCAPES: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t", "\x1b": r"\e", "\\": r"\\"}


def escape_control_chars(text: str) -> str:
    r"""*text* in one line: what a terminal would act on or hide stands there as an escape.

    The escapes are those of a shell's `$'...'`, so that the name can be given back to a command.
    """
    escaped = "".join(map(_escape_char, text))
    leading, trailing = (
        len(escaped) - len(escaped.lstrip(" ")),
        len(escaped) - len(escaped.rstrip(" ")),
    )
    if leading == len(escaped):
        return r"\x20" * leading
    return r"\x20" * leading + escaped.strip(" ") + r"\x20" * trailing


def quote_name(name: str) -> str:
    """*name* within a sentence."""
    return f"'{escape_control_chars(name)}'"


def format_duration(seconds: float) -> str:
    """*seconds* for people: `0.4 s`, `4 min 12 s`, `3 h 5 min`, `2 d 7 h`."""
    if round(seconds, 1) < 60:
        return f"{seconds:.1f} s"
    minutes, whole_seconds = divmod(int(max(60, seconds)), 60)
    if minutes < 60:
        return f"{minutes} min {whole_seconds} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours} h {minutes} min"
    return f"{hours // 24} d {hours % 24} h"


def _escape_char(char: str) -> str:
    if char in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[char]
    # Not printable are also characters that turn the direction of writing, or take no room.
    if char.isprintable():
        return char
    code = ord(char)
    if 0xDC80 <= code <= 0xDCFF:  # A byte that was no UTF-8.
        return rf"\x{code - 0xDC00:02x}"
    if code < 0x80:
        return rf"\x{code:02x}"
    return rf"\u{code:04x}" if code < 0x10000 else rf"\U{code:08x}"
