"""Escapes untrusted text, written by programs, models or people, before it is embedded in Tenure's own output.

Escaped text cannot move the cursor, change the text direction, or start a line that could pass for Tenure's.
"""

from __future__ import annotations

import logging
import traceback
import unicodedata

# Invisible characters that are part of normal text: the zero-width joiners and the emoji variation selector.
HARMLESS = frozenset("\u200c\u200d\ufe0f")
# The prefix of each continuation line of untrusted text.
MARK = "| "


def one_line(text: str) -> str:
    """Escape unprintable characters, including line breaks, as Python's ``repr`` does. For logs and table cells."""
    return text if text.isprintable() else "".join(map(_escape_character, text))


def escape_lines(text: str, indent: int = 2) -> str:
    """Escape text like `one_line`, but keep line breaks. Continuation lines are indented and marked."""
    if text.isprintable():
        return text
    lines = text.replace("\r\n", "\n").rstrip("\n").split("\n")
    return ("\n" + " " * indent + MARK).join(map(one_line, lines))


def _escape_character(character: str) -> str:
    # Escape control characters, direction overrides and Unicode line separators. Keep all kinds of spaces.
    if character.isprintable() or character in HARMLESS or unicodedata.category(character) == "Zs":
        return character
    return repr(character)[1:-1]


class EscapingFilter(logging.Filter):
    """A log filter that escapes a record's arguments and traceback, so that they cannot forge another log line."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(
                one_line(str(each)) if isinstance(each, str | BaseException) else each for each in record.args
            )
        if record.exc_info and not record.exc_text:
            # Formatters use `exc_text` if it is set, instead of formatting the traceback themselves.
            record.exc_text = escape_lines("  " + MARK + "".join(traceback.format_exception(*record.exc_info)))
        return True
