"""Decodes text files saved by editors and spreadsheets, and finds the typing mistakes that parsers reject."""

from __future__ import annotations

import json
import re
import unicodedata

# Typographic characters from word processors and web pages, mapped to the ASCII that the author meant. Unicode
# normalization (NFKC) covers the other lookalikes.
ASCII_EQUIVALENTS = {
    **dict.fromkeys("“”„‟«»″", '"'),
    **dict.fromkeys("‘’‚‛′", "'"),
    **dict.fromkeys("\u2010\u2011\u2012\u2013\u2014\u2015\u2212", "-"),
    **dict.fromkeys("\u200b\u2060\ufeff\u00ad", ""),
    **dict.fromkeys("\u2217\u22c6\u204e", "*"),
}
QUOTES = frozenset("'\"") | {typed for typed, meant in ASCII_EQUIVALENTS.items() if meant in ("'", '"')}

# The mistakes whose cause a parser's message does not name.
MISTAKES = (
    (r"\{[{%]", "is part of a template, which must be rendered first"),
    (r"\b(schedule|cron): +[@*]", "has a schedule that starts with @ or *; quote it"),
)
# Strings and comments, which may contain anything. A typographic quote that seems to close a string stays outside it.
# The group is not possessive, because Python before 3.11.5 then keeps the characters of a branch that has failed.
_FREE_TEXT = re.compile(r""""{3}(?s:.*?)(?:"{3}|\Z)|"(?:[^"\\”\n]++|\\.|”(?![,:\r\n]|\Z)){0,999}"?|'[^'\n]*+'?|#.*""")
QUOTED_MAX = 20


class EncodingError(ValueError):
    """The file's encoding could not be determined. ``line`` is the first line that fails to decode."""

    def __init__(self, line: int) -> None:
        super().__init__("not UTF-8; save it as UTF-8, or convert it: iconv -f ENCODING -t UTF-8 FILE")
        self.line = line


def decode(content: bytes) -> str:
    """Decode a text file in UTF-8, UTF-16 or UTF-32. Classic Mac line endings (CR only) become LF."""
    encoding = json.detect_encoding(content)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(encoding, "ignore")
        raise EncodingError(before.count("\n") + 1) from error
    return text.replace("\r", "\n") if "\r" in text and "\n" not in text else text


def in_quotes(text: str) -> bool:
    return len(text) > 1 and text[0] in QUOTES and text[-1] in QUOTES


def lookalike(text: str) -> str:
    """Describe the first character that only resembles an ASCII character, and what to type instead.

    Return an empty string if the text has no such character.
    """
    for character in text:
        if character.isascii():
            continue
        meant = ASCII_EQUIVALENTS.get(character, unicodedata.normalize("NFKC", character))
        if meant.isascii():
            shown = f"{character} (U+{ord(character):04X})" if character.isprintable() else f"U+{ord(character):04X}"
            name = unicodedata.name(character, "a character without a name").lower()
            wanted = {"": "delete it", " ": "type a space"}.get(meant, f"type {meant}")
            return f"it has {shown}, {name}; {wanted}"
    return ""


def guess_cause(text: str, line: int, lines_before: int = 0) -> str:
    """Return a clause with the likely cause of a syntax error at ``line`` or in the lines before it, or ""."""
    lines = _FREE_TEXT.sub(lambda found: '""' + "\n" * found[0].count("\n"), text).split("\n", line)[:line]
    for number in range(len(lines), 0, -1)[: lines_before + 1]:
        if typed := lookalike(lines[number - 1]):
            return f"; in line {number} {typed}"
        for pattern, description in MISTAKES:
            if re.search(pattern, lines[number - 1]):
                return f"; line {number} {description}"
    return ""


def quote_position(text: str, line: int, column: int) -> str:
    """Describe where a parser stopped, with the text that it found there. Both numbers start at 1."""
    content = "".join(text.split("\n", line)[line - 1 : line]).rstrip()
    found = content[column - 1 : column - 1 + QUOTED_MAX]
    return f"in column {column}, at {found!r}" if found else f"at the end of {content.lstrip()[:QUOTED_MAX]!r}"


def locate_toml_error(text: str, error: ValueError) -> tuple[str, int, int]:
    """Return the problem, line and column of an error of ``tomllib``, which has its position only in its message."""
    problem, _, position = str(error).partition(" (at ")
    if at := re.search(r"line (\d+), column (\d+)\)$", position):
        return problem, int(at[1]), int(at[2])
    return problem, text.rstrip().count("\n") + 1, len(text) + 1
