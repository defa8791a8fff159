"""Parses TOML into the nodes of yaml_nodes.py, with the same size limits.

``tomllib`` reads the values but reports no positions, so a second pass over the text finds the line of each key.
"""

from __future__ import annotations

import re
import tomllib
from collections import Counter
from collections.abc import Iterator
from datetime import date, time
from typing import Any

from sidecar.files.yaml_nodes import DEPTH_MAX, NODE_WEIGHT, NODES_MAX, Entry, Items, Mapping, Node, Text, YamlError
from sidecar.text import decoding

# The keys and list positions that lead to a value.
KeyPath = tuple[str | int, ...]

# Matches one TOML token. A string without a closing quote matches too, up to the end of its line or of the text. That
# keeps the scan of invalid text linear in time.
_TOKEN = re.compile(
    r'''"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?'''
    r"""|'''(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*|[][{}=,.\n]|[^][{}=,.\s#"']+""",
    re.DOTALL,
)
_POSITION = re.compile(r" \(at (?:line (?P<line>\d+), (?P<column>column \d+)|end of document)\)$")


def parse(text: str) -> tuple[list[Node], list[YamlError]]:
    """Return the document, unless it is empty, and the error that stopped the parser, if any."""
    try:
        _check_size(text)
        # Floats keep their spelling, as in YAML and JSON.
        document = tomllib.loads(text, parse_float=_Float)
        if not document:
            return [], []
        return [_build(document, path=(), line=1, lines=_Locator(text).locate())], []
    except YamlError as error:
        return [], [error]
    except ValueError as error:  # a syntax error, or an integer with thousands of digits
        return [], [_locate_syntax_error(text, error)]


def _locate_syntax_error(text: str, error: ValueError) -> YamlError:
    # tomllib gives the position only in its message. Without one, blame the last line.
    position = _POSITION.search(str(error))
    if position and position["line"]:
        line = int(position["line"])
        column = f" in {position['column']}"
    else:
        line = text.rstrip().count("\n") + 1
        column = ""
    problem = _POSITION.sub("", str(error))
    cause = decoding.guess_toml_cause(text, error)
    return YamlError(line, f"not TOML: {problem[:1].lower()}{problem[1:]}{column}{cause}")


class _Float(str):
    """A float as it is spelled in the file. The type tells it apart from a string."""

    __slots__ = ()


def _tokens(text: str) -> Iterator[tuple[str, int]]:
    """Yield each token except comments, with its line number."""
    line = 1
    for found in _TOKEN.finditer(text):
        if not found[0].startswith("#"):
            yield found[0], line
        line += found[0].count("\n")


def _check_size(text: str) -> None:
    """Enforce the limits before ``tomllib`` runs, because it has none of its own."""
    nodes = 0
    depth = 0
    dots = 0
    for token, line in _tokens(text):
        if token in ("[", "{"):
            nodes += 1
            depth += 1
        elif token in ("]", "}"):
            depth -= 1
        elif token == ".":  # A dotted key such as a.b.c nests without brackets.
            dots += 1
        elif token in ("=", ",", "\n"):
            dots = 0
        else:
            nodes += 1
        if nodes > NODES_MAX:
            raise YamlError(line, f"the file has more than {NODES_MAX} keys and values (a fixed limit); split it")
        if max(depth, dots) > DEPTH_MAX:
            raise YamlError(line, f"nested deeper than {DEPTH_MAX} levels")


class _Locator:
    """Finds the first line of each key and list item in valid TOML."""

    def __init__(self, text: str) -> None:
        self._tokens = _tokens(text)
        self._token = "\n"
        self._line = 1
        self._lines: dict[KeyPath, int] = {}
        self._array_lengths: Counter[KeyPath] = Counter()  # the length of each array of tables

    def locate(self) -> dict[KeyPath, int]:
        """Return the line of each path. A statement is ``key = value``, a [table] or an [[array of tables]]."""
        table: KeyPath = ()
        while self._skip("\n"):
            if self._token == "[":
                table = self._header()
            else:
                self._pair(table)
        return self._lines

    def _header(self) -> KeyPath:
        """Consume ``[table]`` or ``[[array]]``, and return the path of the table that the next pairs belong to."""
        self._advance()
        is_array = self._token == "["
        self._skip("[")
        table = self._key(path=())
        if is_array:  # Each [[array]] appends one table to the array.
            index = self._array_lengths[table]
            self._array_lengths[table] += 1
            table = (*table, index)
            self._lines[table] = self._line
        self._skip("]")
        return table

    def _advance(self) -> None:
        self._token, self._line = next(self._tokens, ("", self._line))

    def _skip(self, *tokens: str) -> str:
        """Advance past any of these tokens, and return the token after them, or "" at the end."""
        while self._token in tokens:
            self._advance()
        return self._token

    def _key(self, path: KeyPath) -> KeyPath:
        """Consume a dotted key below ``path``, record the line of each part, and return the full path."""
        while self._skip(".") not in ("=", "]", ""):
            if path in self._array_lengths:  # a key below an array of tables belongs to its latest table
                path = (*path, self._array_lengths[path] - 1)
            # Let tomllib decode a quoted part, so that it equals the key in the parsed document.
            is_quoted = self._token.startswith(('"', "'"))
            part = tomllib.loads(f"k={self._token}")["k"] if is_quoted else self._token
            path = (*path, part)
            self._lines.setdefault(path, self._line)
            self._advance()
        return path

    def _pair(self, table: KeyPath) -> None:
        """Consume ``key = value`` in a table."""
        path = self._key(table)
        self._advance()  # past "="
        self._value(path)

    def _value(self, path: KeyPath) -> None:
        """Consume a value, and record the lines of the items or keys inside it."""
        self._lines.setdefault(path, self._line)
        opening = self._token
        if opening not in ("[", "{"):
            # A scalar can span several tokens, as 1.5 does.
            while self._token not in (",", "]", "}", "\n", ""):
                self._advance()
            return
        self._advance()  # past the opening bracket
        position = 0
        while self._skip(",", "\n") not in ("]", "}", ""):
            if opening == "{":
                self._pair(path)
            else:
                self._value((*path, position))
                position += 1
        self._advance()  # past the closing bracket


def _build(value: Any, path: KeyPath, line: int, lines: dict[KeyPath, int]) -> Node:
    """Convert a parsed value to a node. If ``lines`` lacks its path, it gets its parent's ``line``."""
    line = lines.get(path, line)
    if isinstance(value, dict | list) and len(path) >= DEPTH_MAX:
        raise YamlError(line, f"nested deeper than {DEPTH_MAX} levels")
    if isinstance(value, list):
        return Items(line, items=[_build(item, (*path, at), line, lines) for at, item in enumerate(value)])
    if isinstance(value, dict):
        nodes = {key: _build(item, (*path, key), line, lines) for key, item in value.items()}
        return Mapping(line, entries={key: Entry(node.line, node) for key, node in nodes.items()})
    text = _format_scalar(value, line)
    is_number_or_boolean = isinstance(value, int | _Float)  # YAML writes these without quotes, or "plain".
    return Text(line, NODE_WEIGHT + len(text), text=text, plain=is_number_or_boolean)


def _format_scalar(value: Any, line: int) -> str:
    if isinstance(value, _Float):
        if value.lstrip("+-") in ("inf", "nan"):
            raise YamlError(line, f"{value} is not a finite number; quote it if it is text")
        return value.replace("_", "").removeprefix("+")
    # TOML requires 09:00:00 where a job file expects 09:00, so drop the seconds if they are zero.
    if isinstance(value, time):
        return value.isoformat("auto" if value.second or value.microsecond else "minutes")
    if isinstance(value, date):
        return value.isoformat()
    return str(value).lower() if isinstance(value, bool) else str(value)
