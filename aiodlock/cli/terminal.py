"""Escaping of untrusted text for terminals, and formatting of durations."""

from __future__ import annotations

from typing import Final

_SHORT: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t", "\x1b": r"\e", "\\": r"\\"}


def harmless(text: str) -> str:
    r"""*text* in one line: what a terminal would act on or hide stands there as an escape.

    The escapes are those of a shell's `$'...'`, so that the name can be given back to a command.
    """
    inner = "".join(map(_shown, text))
    head, tail = len(inner) - len(inner.lstrip(" ")), len(inner) - len(inner.rstrip(" "))
    if head == len(inner):
        return r"\x20" * head
    return r"\x20" * head + inner.strip(" ") + r"\x20" * tail


def quoted(name: str) -> str:
    """*name* within a sentence."""
    return f"'{harmless(name)}'"


def span(seconds: float) -> str:
    """*seconds* for people: `0.4 s`, `4 min 12 s`, `3 h 5 min`, `2 d 7 h`."""
    if round(seconds, 1) < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(int(max(60, seconds)), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours} h {minutes} min"
    return f"{hours // 24} d {hours % 24} h"


def _shown(char: str) -> str:
    if char in _SHORT:
        return _SHORT[char]
    # Not printable are also characters that turn the direction of writing, or take no room.
    if char.isprintable():
        return char
    code = ord(char)
    if 0xDC80 <= code <= 0xDCFF:  # A byte that was no UTF-8.
        return rf"\x{code - 0xDC00:02x}"
    if code < 0x80:
        return rf"\x{code:02x}"
    return rf"\u{code:04x}" if code < 0x10000 else rf"\U{code:08x}"
