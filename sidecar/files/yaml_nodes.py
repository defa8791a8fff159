"""Parses YAML into trees of nodes that carry line numbers. Scalars stay text, and all sizes are bounded.

PyYAML's loader is not used, because it reads ``1.10`` as a number and ``no`` as false, discards line numbers, silently
keeps the last of two equal keys, and expands aliases without limit. Here a node is text, a list or a mapping, and the
caller decides how to interpret text. Tags are rejected, so no objects are ever constructed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NoReturn

from sidecar.text import decoding

BYTES_MAX = 16_000_000
# Limit on a document's size with aliases expanded. Each node counts as the length of its text plus NODE_WEIGHT.
WEIGHT_MAX = 32_000_000
# Limit on the keys, values, lists and mappings written in a file, which determine the parser's time and memory.
NODES_MAX = 600_000
NODE_WEIGHT = 16
DEPTH_MAX = 64
MERGE = "<<"
# Python's int() and float() also accept underscores and non-ASCII digits, which must stay text here. By default, int()
# rejects more than 4,300 digits.
_INTEGER = re.compile(r"-?[0-9]{1,3999}")
_LIKE_A_FLOAT = re.compile(r"-?[.0-9][0-9.eE+-]*")


class YamlError(ValueError):
    """An error in a YAML, JSON or TOML file, with its line number (starting at 1)."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


class DuplicateKey(YamlError):
    """A repeated key. Parsing continues, and the mapping keeps its first value."""

    def __init__(self, key: Text, first: Entry) -> None:
        super().__init__(key.line, f"key {key.text!r} appears twice, first on line {first.line}")
        self.key = key.text
        self.kept = first.value


@dataclass(slots=True)
class Node:
    line: int
    weight: int = NODE_WEIGHT
    height: int = 1

    def take(self, child: Node) -> None:
        """Count a child toward this node's expanded size (``weight``) and nesting depth (``height``)."""
        self.weight += child.weight
        self.height = max(self.height, child.height + 1)


@dataclass(slots=True)
class Text(Node):
    text: str = ""
    # True if written without quotes, in which case it may be a number, a boolean or null.
    plain: bool = False


@dataclass(slots=True)
class Items(Node):
    items: list[Node] = field(default_factory=list)


@dataclass(slots=True)
class Mapping(Node):
    # The entries in file order, including those merged in with ``<<``.
    entries: dict[str, Entry] = field(default_factory=dict)


@dataclass(slots=True)
class Entry:
    line: int
    value: Node
    merged: bool = False


def as_list(node: Node) -> list[Node]:
    """Return the items of a list. Any other node stands for a list with that one item."""
    return node.items if isinstance(node, Items) else [node]


def is_null(node: Node) -> bool:
    return isinstance(node, Text) and node.plain and node.text.lower() in ("", "~", "null")


def decode(content: bytes) -> str:
    """Return the text of a file. Raise YamlError if it is too large or not text."""
    if len(content) > BYTES_MAX:
        raise YamlError(1, f"the file has {len(content)} bytes; allowed: at most {BYTES_MAX} (a fixed limit); split it")
    try:
        return decoding.decode(content)
    except decoding.EncodingError as error:
        raise YamlError(error.line, str(error)) from error


def parse(text: str) -> tuple[list[Node], list[YamlError]]:
    """Parse YAML, and return its non-empty documents and all errors.

    Parsing stops at a syntax error, but continues after a duplicate key.
    """
    import yaml

    composer = _Composer(yaml)
    found: list[Node] = []
    try:
        found.extend(composer.compose(text))
    except YamlError as error:
        composer.problems.append(error)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        # A YAML parser can notice an error a few lines late.
        where = decoding.quote_position(text, line, column) + decoding.guess_cause(text, line, lines_before=2)
        composer.problems.append(YamlError(line, f"not YAML: {error.problem or error.context} {where}"))
    except yaml.YAMLError as error:  # a character that YAML does not allow
        position = getattr(error, "position", 0)
        line = text[:position].count("\n") + 1 if isinstance(position, int) else 1
        composer.problems.append(YamlError(line, f"not YAML: {getattr(error, 'reason', error)}"))
    return found, composer.problems


class _Composer:
    """Builds nodes from parser events. It keeps an explicit stack, so deep nesting cannot overflow Python's."""

    def __init__(self, yaml: Any) -> None:
        self.problems: list[YamlError] = []
        self._yaml = yaml
        self._anchors: dict[str, Node | None] = {}  # None while the anchored node is still being parsed
        self._open: list[tuple[Node, str | None]] = []  # the unfinished lists and mappings, with their anchors
        self._pending_keys: list[Text | None] = []  # for each open mapping, the key whose value comes next
        self._root: Node | None = None
        self._nodes = 0

    def compose(self, text: str) -> Iterator[Node]:
        """Yield the root node of each document that is not empty."""
        yaml = self._yaml
        for event in yaml.parse(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
            if isinstance(event, yaml.DocumentStartEvent):
                self._anchors = {}
                self._root = None
            elif isinstance(event, yaml.DocumentEndEvent):
                if self._root is not None and not is_null(self._root):
                    yield self._root
            elif isinstance(event, yaml.NodeEvent):
                self._node(event)
            elif isinstance(event, yaml.SequenceEndEvent | yaml.MappingEndEvent):
                node, anchor = self._open.pop()
                if isinstance(node, Mapping):
                    self._pending_keys.pop()
                self._complete(node, anchor)

    def _node(self, event: Any) -> None:
        """Handle the start of a node. An alias or a scalar is complete at once. A list or a mapping stays open."""
        yaml = self._yaml
        line = event.start_mark.line + 1
        self._nodes += 1
        if self._nodes > NODES_MAX:
            raise YamlError(line, f"the file has more than {NODES_MAX} keys and values (a fixed limit); split it")
        if isinstance(event, yaml.AliasEvent):
            self._add(self._resolve_alias(event.anchor, line), line)
            return
        if event.tag not in (None, "!"):
            raise YamlError(line, f"tag {event.tag}: tags are not accepted here")
        if event.anchor is not None:
            self._anchors[event.anchor] = None  # still being parsed, so an alias to it would be a cycle
        if isinstance(event, yaml.ScalarEvent):
            text = event.value
            plain = not event.style and event.tag is None  # Quotes, a block or the tag "!" force text.
            self._complete(Text(line, NODE_WEIGHT + len(text), text=text, plain=plain), event.anchor)
            return

        if len(self._open) >= DEPTH_MAX:
            raise YamlError(line, f"nested deeper than {DEPTH_MAX} levels")
        if isinstance(event, yaml.MappingStartEvent):
            self._open.append((Mapping(line), event.anchor))
            self._pending_keys.append(None)  # A key comes next.
        else:
            self._open.append((Items(line), event.anchor))

    def _resolve_alias(self, anchor: str, line: int) -> Node:
        if anchor not in self._anchors:
            raise YamlError(line, f"*{anchor}: no such anchor before it")
        node = self._anchors[anchor]
        if node is None:
            raise YamlError(line, f"*{anchor} refers to a node that contains it")
        return node

    def _complete(self, node: Node, anchor: str | None) -> None:
        """Make a finished node available under its anchor, and add it to its parent."""
        if anchor is not None:
            self._anchors[anchor] = node
        self._add(node, node.line)

    def _add(self, node: Node, line: int) -> None:
        """Add a node to the innermost open list or mapping, or make it the root. Enforce the limits on expansion."""
        if not self._open:
            self._root = node
            return
        parent, _ = self._open[-1]
        parent.take(node)
        if parent.weight > WEIGHT_MAX:
            raise YamlError(line, f"with its aliases expanded this is larger than {WEIGHT_MAX} bytes")
        if parent.height > DEPTH_MAX:
            raise YamlError(line, f"with its aliases expanded this is nested deeper than {DEPTH_MAX} levels")
        if isinstance(parent, Items):
            parent.items.append(node)
        elif isinstance(parent, Mapping):
            self._entry(parent, node, line)

    def _entry(self, parent: Mapping, node: Node, line: int) -> None:
        """Take the next node of a mapping. Nodes alternate between a key, which is kept for later, and its value."""
        key = self._pending_keys[-1]
        if key is None:
            if not isinstance(node, Text):
                raise YamlError(line, "a key must be text; is the file a template that must be rendered first?")
            self._pending_keys[-1] = node
            return
        self._pending_keys[-1] = None
        if key.text == MERGE and key.plain:
            self._merge(parent, node, line)
            return

        # A key may override one that was merged in with ``<<``. Any other repeat is an error.
        before = parent.entries.get(key.text)
        if before is not None and not before.merged:
            self.problems.append(DuplicateKey(key, before))
            return
        # Remove a merged entry first, so that the entries stay in file order.
        parent.entries.pop(key.text, None)
        parent.entries[key.text] = Entry(key.line, node)

    def _merge(self, parent: Mapping, node: Node, line: int) -> None:
        """Merge mappings into ``parent``. Earlier mappings take precedence, and the parent's own keys override all."""
        for source in as_list(node):
            if not isinstance(source, Mapping):
                raise YamlError(line, f"{MERGE} takes a mapping, or a list of mappings")
            for name, entry in source.entries.items():
                if name not in parent.entries:
                    parent.entries[name] = Entry(entry.line, entry.value, merged=True)


def value(node: Node) -> Any:
    """Convert a node to a JSON value.

    Unquoted null, true, false and numbers are converted, and all other scalars stay text. Raise YamlError for numbers
    that JSON cannot represent.
    """
    if isinstance(node, Items):
        return [value(item) for item in node.items]
    if isinstance(node, Mapping):
        return {name: value(entry.value) for name, entry in node.entries.items()}
    assert isinstance(node, Text)
    return _parse_scalar(node) if node.plain else node.text


def _parse_scalar(node: Text) -> Any:
    """Interpret an unquoted scalar by the YAML 1.2 core schema, in which ``no`` is text."""
    folded = node.text.lower()
    if is_null(node):
        return None
    if folded in ("true", "false"):
        return folded == "true"
    return _parse_number(node)


def _parse_number(node: Text) -> Any:
    """Return an unquoted scalar as an int or a float, or as text if it is no number. Reject ``.inf`` and ``.nan``."""
    text = node.text
    unsigned = text.lstrip("+-")
    has_leading_zero = unsigned.startswith("0") and unsigned[1:2].isdigit()
    if has_leading_zero or text.startswith("+"):
        return text  # not a JSON number; probably a postcode or a phone number, so keep every character
    if unsigned.lower() in (".inf", ".nan"):
        _reject_number(node)
    if _INTEGER.fullmatch(text):
        return int(text)
    if _LIKE_A_FLOAT.fullmatch(text):
        return _float(node)
    return text


def _float(node: Text) -> Any:
    """Return the scalar as a float, or as text if it only resembles one, as 1.2.3 does. Reject an overflow."""
    try:
        number = float(node.text)
    except ValueError:
        return node.text
    if abs(number) == float("inf"):
        _reject_number(node)
    return number


def _reject_number(node: Text) -> NoReturn:
    raise YamlError(node.line, f"{node.text} is not a JSON number; quote it if it is text")
