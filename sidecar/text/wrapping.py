"""Fits text to a terminal's width without breaking an id, a link, a timestamp or a command's argument."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable

# A timestamp, a short quotation and a quoted command each count as one word.
_QUOTED = r"(?<!\w)'(?:[^']{1,50}|tenure [^']+)'(?!\w)|`(?:[^`]{1,50}|tenure [^`]+)`"
_WORD = re.compile(rf"\s*(?:\d{{4}}-\d\d-\d\d \d\d:\d\d|{_QUOTED}|\S)+")
# A comment stays in one piece, because a backslash cannot continue it.
_ARGUMENT = re.compile(r"""\s+#.*|\s*(?:\$'(?:\\.|[^'\\])*'|'[^']*'|"(?:\\.|[^"\\])*"|\\.|\S)+""")
# An unquoted command extends to the end of its line. It starts the line, or follows a label or a colon.
_LABEL_BEFORE_COMMAND = re.compile(r" *(?:\w+ +(?<=  )|(?<= )\w+ )?(?=tenure )")
_INTRODUCTION = re.compile(r"(.*?:) (?=tenure )")
_GAP = re.compile(r" {2,}(?=\S)")
_CONTINUED = " \\"


def width(text: str) -> int:
    """Return the width of ``text`` in terminal columns. East Asian wide characters count 2, and combining marks 0."""
    if text.isascii():
        return len(text)
    wide = sum(unicodedata.east_asian_width(character) in "WF" for character in text)
    return len(text) + wide - sum(unicodedata.category(character) in ("Mn", "Me", "Cf") for character in text)


def longest_word(text: str) -> int:
    """Return the fewest columns into which ``fill`` can fit the text."""
    return max((width(word.lstrip()) for word in _WORD.findall(text.rstrip())), default=0)


def fill(text: str, columns: int) -> list[str]:
    """Split text between words into lines of at most ``columns``. A longer word gets a line to itself."""
    return _fill(_WORD.findall(text.rstrip()), columns, 0)


def wrap(line: str, columns: int) -> list[str]:
    """Split a line of output. Further lines are indented past its label, and a command still works when pasted."""
    if width(line) <= columns:
        return [line]
    if label := _LABEL_BEFORE_COMMAND.match(line):
        return _wrap_command(label[0], line[label.end() :], columns)

    # The label ends at the last run of several spaces in the left half of the terminal.
    indent = max((gap.end() for gap in _GAP.finditer(line) if gap.end() < columns // 2), default=2)
    if introduction := _INTRODUCTION.match(line):
        # The line is like "to end it: tenure resume ...". Move the command to its own line, but keep it indented.
        # Otherwise a command inside an agent's error message could look like Tenure's own advice.
        command = " " * indent + line[introduction.end() :]
        return [*wrap(introduction[1], columns), *wrap(command, columns)]
    return _fill(_WORD.findall(line.rstrip()), columns, indent)


def _wrap_command(label: str, command: str, columns: int) -> list[str]:
    """Break a command only between arguments, and continue each line with a backslash."""
    program, *arguments = _ARGUMENT.findall(command.rstrip())
    *lines, last = _fill([label + program, *arguments], columns - len(_CONTINUED), indent=len(label) + 2)
    return [*(each + _CONTINUED for each in lines), last]


def shorten(text: str, columns: int) -> str:
    """Drop whole words from the end until the text fits, and mark the omission."""
    if width(text) <= columns:
        return text
    pieces: list[str] = []
    for word in _WORD.findall(text.rstrip()):
        # Text without spaces, such as an error in Chinese, would vanish whole. A part of a link is useless.
        pieces += list(word) if width(word) > columns and not word.startswith(" http") else [word]
    first = _fill(pieces, columns - 2, 0)[0]
    return f"{first} …" if width(first) <= columns - 2 else "…"


def _fill(words: Iterable[str], columns: int, indent: int) -> list[str]:
    """Pack words, each with the spaces before it, into lines."""
    lines = [""]
    used = 0
    for word in words:
        if used and used + width(word) > columns:
            word = word.lstrip()
            # Indent less if the word would not fit otherwise, but keep one space to mark the continuation.
            fitting_indent = min(indent, columns - width(word))
            least_indent = min(indent, 1)
            word = " " * max(least_indent, fitting_indent) + word
            lines.append("")
            used = 0
        lines[-1] += word
        used += width(word)
    return lines
