"""Decodes text files saved by editors and spreadsheets, and finds the typing mistakes that parsers reject."""

from __future__ import annotations

import codecs
import re
import unicodedata

# Byte-order marks. UTF-32 comes before UTF-16 because its little-endian mark starts with UTF-16's.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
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

# Common causes of syntax errors: the formats that reject each, its pattern, and its description with the remedy.
MISTAKES = (
    ("YAML", r"^ *\t", "is indented with a tab, and YAML allows only spaces"),
    ("YAML JSON TOML", r"^ *(```|~~~)", "is a Markdown code fence; delete it"),
    ("YAML JSON TOML", r"^(<{7}|={7}|>{7})(\s|$)", "marks a merge conflict; resolve it"),
    ("YAML JSON TOML", r"\{[{%]", "is part of a template, which must be rendered first"),
    ("YAML", r"\b(schedule|cron): +[@*]", "has a schedule that starts with @ or *; quote it"),
    ("JSON TOML", r"\$[{A-Z]", "has a variable, which must be replaced first"),
    ("JSON", r"(?<!\w:)//|/\*|#", "has a comment, and JSON allows none; delete it"),
    ("YAML TOML", r"^\s*(//|/\*|;)", "has a comment that does not start with #; use #"),
    ("TOML", r"\s(//|/\*|;)", "has a comment that does not start with #; use #"),
    ("JSON", r",\s*+[]}]", "has a trailing comma; delete it"),
    ("TOML", r",\s*+}|^[^][{=]*+=[^[{,]*+,\s*$", "has a trailing comma; delete it"),
    ("JSON TOML", r'^[^"]*+(""[^"]*+)*+"[^"]', "has a string that does not end on that line; close it"),
    ("JSON", "'", "has single quotes; use double quotes"),
    ("JSON TOML", r"[:=,[]\s*+(True|False|TRUE|FALSE)\b", "has a capitalized boolean; write true or false"),
    ("JSON", r"[:,[]\s*+(None|NULL|undefined|NaN|-?Infinity)\b", "has a value that JSON lacks; write null"),
    ("TOML", r"=\s*+(null|None)?\s*$", "has no value, and TOML has no null; give a value or delete the line"),
    ("TOML", r'^\s*+[\w."-]++\s*+:', "has a colon after its key; write key = value"),
    ("TOML", r"=\s*+\{[^]{}[]*+$", "starts an inline table, which must end on the same line"),
    ("TOML", r"=\s*+(?!true\b|false\b)([A-Za-z/*@]|\d++([a-z]+\b| [\d*]))", "has text without quotes; quote it"),
)
# Strings and comments, which may contain anything. The group `open` matches a string that lacks its closing quote, or
# has a typographic quote in its place.
_STRING = r""" "(?:[^"\\\n”]++|\\.|”(?![,:][ ]?"\w))*+" | (?P<open>"[^\n]*+) """
_FREE_TEXT = {
    "JSON": _STRING,
    "TOML": r""" "{3}(?:[^"\\]++|\\[\s\S]|"(?!""))*+"{0,5} | '{3}(?:[^']++|'(?!''))*+'{0,5} | '[^'\n]*+' | \#.* | """
    + _STRING,
}
# A YAML parser may notice an error a few lines too late.
YAML_CAUSE_LINES = 3


class EncodingError(ValueError):
    """The file's encoding could not be determined. ``line`` is the first line that fails to decode."""

    def __init__(self, line: int) -> None:
        super().__init__("not UTF-8; save it as UTF-8, or convert it: iconv -f ENCODING -t UTF-8 FILE")
        self.line = line


def decode(content: bytes) -> str:
    """Decode a text file using its byte-order mark. Without a mark, detect UTF-16 or assume UTF-8.

    Classic Mac line endings (CR only) are converted to LF.
    """
    encoding, start = _detect_encoding(content)
    try:
        text = content[start:].decode(encoding)
    except UnicodeDecodeError as error:
        before = content[start : start + error.start].decode(encoding, "ignore")
        raise EncodingError(before.count("\n") + 1) from error
    return text.replace("\r", "\n") if "\r" in text and "\n" not in text else text


def _detect_encoding(content: bytes) -> tuple[str, int]:
    """Return the encoding, and the offset at which the text starts after any byte-order mark."""
    for mark, encoding in BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return encoding, len(mark)
    # UTF-16 encodes every ASCII character with a zero byte, whose position gives the byte order. UTF-8 text has none.
    if content[:1] == b"\0":
        return "utf-16-be", 0
    if content[1:2] == b"\0":
        return "utf-16-le", 0
    return "utf-8", 0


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


def guess_cause(text: str, line: int, syntax: str) -> str:
    """Return a clause with the likely cause of an error at ``line`` of a YAML, JSON or TOML file, or ""."""
    # Comments and strings may contain anything, so blank them before the search.
    if syntax in _FREE_TEXT:
        text = re.sub(_FREE_TEXT[syntax], _blank, text, flags=re.VERBOSE)
    lines = text.split("\n")[:line]
    if syntax == "JSON" and lines[-1].lstrip().startswith(("]", "}")):
        # The parser notices a trailing comma only at the closing bracket. Move that bracket up behind the comma.
        before = "\n".join(lines[:-1]).rstrip()
        if before.endswith(","):
            lines = f"{before}]".split("\n")
    # Check the line of the error, and for YAML also the lines just above it.
    lines_to_check = YAML_CAUSE_LINES if syntax == "YAML" else 1
    numbers_from_last = range(len(lines), 0, -1)
    for number in numbers_from_last[:lines_to_check]:
        if typed := lookalike(lines[number - 1]):
            return f"; in line {number} {typed}"
        for syntaxes, pattern, description in MISTAKES:
            if syntax in syntaxes and re.search(pattern, lines[number - 1]):
                return f"; line {number} {description}"
    return ""


def _blank(found: re.Match[str]) -> str:
    """Remove a comment or the content of a string, and keep the line numbers."""
    text = found[0]
    if found["open"]:
        # Keep what guess_cause looks for in an unclosed string: its opening quote, and any typographic quotes.
        typographic_quotes = [each for each in text if each in QUOTES and not each.isascii()]
        return '" ' + "".join(typographic_quotes)
    if text.startswith("#"):
        return ""
    return '""' + "\n" * text.count("\n")


def guess_toml_cause(text: str, error: ValueError) -> str:
    """Like ``guess_cause``, for an error of ``tomllib``, which has its position only in its message."""
    if str(error).startswith("Cannot overwrite"):
        return "; the key in that line is already defined; delete one of the two"
    at = re.search(r"\(at line (\d+), column \d+\)$", str(error))
    last_line = text.rstrip().count("\n") + 1  # for an error "at end of document"
    return guess_cause(text, int(at[1]) if at else last_line, "TOML")
