"""Parses JSON into the nodes of yaml_nodes.py, with line numbers and the same size limits.

A YAML parser rejects or misreads some valid JSON, such as tabs, surrogate pairs and long keys. The ``json`` module
discards line numbers and the spelling of numbers. So this module uses ``json`` only to decode strings.
"""

from __future__ import annotations

import json
import re
from typing import NoReturn

from sidecar.files.yaml_nodes import (
    DEPTH_MAX,
    NODE_WEIGHT,
    NODES_MAX,
    DuplicateKey,
    Entry,
    Items,
    Mapping,
    Node,
    Text,
    YamlError,
)
from sidecar.text import decoding

_SPACE = re.compile(r"[ \t\r\n]*")
_LITERAL = re.compile(r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?")
_SURROGATE = re.compile("[\ud800-\udfff]")
_DECODER = json.JSONDecoder()


class JsonSyntaxError(YamlError):
    """The text is not JSON."""


def parse(text: str) -> tuple[list[Node], list[YamlError]]:
    """Return the JSON documents in the text, and their errors.

    The text may contain several documents in a row, as jq prints them. Raise JsonSyntaxError if the text is not JSON.
    """
    parser = _Parser(text)
    found = []
    try:
        while parser.peek():
            found.append(parser.value(depth=0))
    except JsonSyntaxError:  # a subclass of YamlError, which the next clause must not catch
        raise
    # The text is JSON so far, but breaks a rule such as a size limit.
    except YamlError as error:
        parser.problems.append(error)
    return found, parser.problems


class _Parser:
    def __init__(self, text: str) -> None:
        self.problems: list[YamlError] = []
        self._text = text
        self._at = 0
        self._line = 1
        self._nodes = 0

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        space = _SPACE.match(self._text, self._at)
        assert space is not None
        self._at = space.end()
        self._line = self._line + space[0].count("\n")
        return self._text[self._at : self._at + 1]

    def value(self, depth: int) -> Node:
        first = self.peek()
        self._nodes += 1
        if self._nodes > NODES_MAX:
            raise YamlError(self._line, f"the file has more than {NODES_MAX} keys and values (a fixed limit); split it")
        if first == '"':
            return self._string()
        if first in ("{", "["):
            if depth >= DEPTH_MAX:
                raise YamlError(self._line, f"nested deeper than {DEPTH_MAX} levels")
            return self._container(Mapping(self._line) if first == "{" else Items(self._line), depth + 1)
        literal = _LITERAL.match(self._text, self._at)
        if literal is None:
            self._fail("a value")
        self._at = literal.end()
        return Text(self._line, NODE_WEIGHT + len(literal[0]), text=literal[0], plain=True)

    def _container(self, node: Mapping | Items, depth: int) -> Node:
        """Parse an object or an array into ``node``, from its opening bracket to its closing one."""
        closing = "}" if isinstance(node, Mapping) else "]"
        self._at += 1
        if self._accept(closing):
            return node
        while True:
            if isinstance(node, Mapping):
                self._entry(node, depth)
            else:
                node.items.append(self.value(depth))
            if self._accept(closing):
                return node
            if not self._accept(","):
                self._fail(f"a comma or {closing}")
            comma_line = self._line
            if self.peek() == closing:
                raise JsonSyntaxError(comma_line, f"not JSON: the comma before {closing} is not allowed; delete it")

    def _entry(self, parent: Mapping, depth: int) -> None:
        if self.peek() != '"':
            self._fail("a key in double quotes")
        key = self.value(depth)
        assert isinstance(key, Text)
        if not self._accept(":"):
            self._fail("a colon")
        entry = Entry(key.line, self.value(depth))
        first = parent.entries.setdefault(key.text, entry)
        if first is not entry:
            self.problems.append(DuplicateKey(key, first))

    def _string(self) -> Text:
        try:
            text, self._at = _DECODER.raw_decode(self._text, self._at)
        except json.JSONDecodeError as error:
            # The message leads up to a position, as in "Unterminated string starting at".
            problem = error.msg.removesuffix(" at").removesuffix(" starting").lower()
            raise JsonSyntaxError(error.lineno, f"not JSON: {problem} in column {error.colno}") from None
        if _SURROGATE.search(text):
            raise YamlError(self._line, "a string contains half of a surrogate pair, which is not a character")
        return Text(self._line, NODE_WEIGHT + len(text), text=text)

    def _accept(self, character: str) -> bool:
        """Consume the character if it comes next, and return whether it did."""
        found = self.peek() == character
        if found:
            self._at += 1
        return found

    def _fail(self, expected: str) -> NoReturn:
        column = self._at - self._text.rfind("\n", 0, self._at)  # rfind returns -1 on the first line.
        where = decoding.quote_position(self._text, self._line, column) if self.peek() else "before the end of the file"
        raise JsonSyntaxError(self._line, f"not JSON: expected {expected} {where}")
