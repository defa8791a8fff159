"""Parses TOML into the nodes of yaml_nodes.py, with the same size limits.

``tomllib`` reports no positions of values, so a node has its key path in place of a line number.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from datetime import date, time
from itertools import count
from typing import Any

from sidecar.files.yaml_nodes import DEPTH_MAX, NODES_MAX, Entry, Items, Mapping, Node, Text, YamlError
from sidecar.text import decoding, display

# Matches a string, a comment, a bare word or a sign. A string without a closing quote matches too, up to the end of its
# line or of the text. That keeps the scan of invalid text linear in time.
_TOKEN = re.compile(
    r"""(?P<node>"{3}(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?"""
    r"""|'{3}(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|[\[{]|[^][{}=,.\s#"']+)|#[^\n]*|[=,.\n]""",
    re.DOTALL,
)


class _Place(int):
    """A value's rank in the document, which sorts as a line does. It prints as ``jobs[#2 digest].timeout``."""

    steps: tuple[str, ...] = ()

    def __str__(self) -> str:
        return display.one_line("".join(self.steps).removeprefix(".")) or "1"


class _Float(str):
    """A float as it is spelled in the file. The type tells it apart from a string."""

    __slots__ = ()


def parse(text: str) -> tuple[list[Node], list[YamlError]]:
    """Return the document, unless it is empty, and the error that stopped the parser, if any."""
    try:
        _check_size(text)
        # Floats keep their spelling, as in YAML and JSON.
        document = tomllib.loads(text, parse_float=_Float)
        return [_build(document, (), count(1))] if document else [], []
    except YamlError as error:
        return [], [error]
    except RecursionError:
        return [], [YamlError(1, f"nested deeper than {DEPTH_MAX} levels")]
    except ValueError as error:  # a syntax error, or an integer with thousands of digits
        problem, line, column = decoding.locate_toml_error(text, error)
        where = decoding.quote_position(text, line, column) + decoding.guess_cause(text, line)
        return [], [YamlError(line, f"not TOML: {problem[:1].lower()}{problem[1:]} {where}")]


def _check_size(text: str) -> None:
    """Enforce the limits before ``tomllib`` runs. It has none, and needs quadratic memory for a key such as a.b.c."""
    nodes = dots = 0
    for token in _TOKEN.finditer(text):
        if token["node"]:
            nodes += 1
        else:
            dots = dots + 1 if token[0] == "." else 0
        if nodes > NODES_MAX or dots > DEPTH_MAX:
            line = text.count("\n", 0, token.start()) + 1
            if dots > DEPTH_MAX:
                raise YamlError(line, f"nested deeper than {DEPTH_MAX} levels")
            raise YamlError(line, f"the file has more than {NODES_MAX} keys and values (a fixed limit); split it")


def _build(value: Any, steps: tuple[str, ...], ranks: Iterator[int]) -> Node:
    """Convert a parsed value to a node. ``steps`` are the parts of its key path."""
    place = _Place(next(ranks))
    place.steps = steps
    if isinstance(value, dict | list) and len(steps) >= DEPTH_MAX:
        raise YamlError(place, f"nested deeper than {DEPTH_MAX} levels")
    if isinstance(value, list):
        items = [_build(item, (*steps, _label(item, number)), ranks) for number, item in enumerate(value, 1)]
        return Items(place, items=items)
    if isinstance(value, dict):
        nodes = {key: _build(item, (*steps, f".{key}"), ranks) for key, item in value.items()}
        return Mapping(place, entries={key: Entry(node.line, node) for key, node in nodes.items()})
    is_number_or_boolean = isinstance(value, int | _Float)  # YAML writes these without quotes, or "plain".
    return Text(place, text=_format_scalar(value, place), plain=is_number_or_boolean)


def _label(item: Any, number: int) -> str:
    """Name a list's item by its position, and by its name if it has one."""
    return f"[#{number} {item['name']}]" if isinstance(item, dict) and "name" in item else f"[#{number}]"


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
