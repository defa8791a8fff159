"""Detects whether a file is JSON, TOML or YAML, and parses it into nodes.

Standard input has no file name, so its format is detected from its content.
"""

from __future__ import annotations

import re
from contextlib import suppress

from sidecar.files import json_nodes, yaml_nodes
from sidecar.files.yaml_nodes import Node, YamlError
from sidecar.text import decoding

_JSON = re.compile(r"\s*+[{\[]")
# White space, comments of any style and code fences, which say nothing about the format.
_PREAMBLE = r"(?:[\s\u200b\ufeff]++|(?:#|//|;|```|~~~)[^\n]*+|/\*(?s:.*?)\*/)*+"
# Detects JSON by its quoted first key. YAML in flow style also starts with a bracket, but rarely quotes that key.
_QUOTED_KEY = re.compile(rf'{_PREAMBLE}[\s\[]*+\{{{_PREAMBLE}["“„]')
# Detects TOML by a table header or an assignment after any comments. A job file in YAML cannot start with either.
_TOML = re.compile(_PREAMBLE + r"""(?:\[\[?[\w. "'-]++\]\]?[^\S\n]*+(?:#|\n|\Z)|[\w."'-]++[^\S\n]*+=)""")


def documents(content: bytes, file: str = "") -> tuple[list[Node], list[YamlError]]:
    """Parse a file, and return its non-empty documents and all errors. ``file`` is its name, if it has one."""
    try:
        text = yaml_nodes.decode(content)
    except YamlError as error:
        return [], [error]
    suffix = file.lower().rpartition(".")[2]
    if _JSON.match(text) and suffix != "toml":
        with suppress(json_nodes.JsonSyntaxError):
            return json_nodes.parse(text)
    if suffix == "toml" or _TOML.match(text):
        from sidecar.files import toml_nodes

        return toml_nodes.parse(text)
    # Try YAML even if the file looks like JSON. Earlier releases parsed JSON as YAML, so existing JSON files may
    # contain comments or trailing commas.
    found, problems = yaml_nodes.parse(text)
    if problems:
        # If the file was meant to be JSON, its JSON syntax error is more helpful than YAML's errors.
        syntax_error = json_error(content, file)
        if syntax_error:
            return [], [syntax_error]
    return found, problems


def json_error(content: bytes, file: str) -> YamlError | None:
    """Return the first syntax error of a text file that is meant to be JSON, judging by its name and its start."""
    text = yaml_nodes.decode(content)
    suffix = file.lower().rpartition(".")[2]
    if suffix in ("yaml", "yml"):
        return None
    if suffix == "json" or _QUOTED_KEY.match(text):
        try:
            json_nodes.parse(text)
        except json_nodes.JsonSyntaxError as error:
            return YamlError(error.line, f"{error}{decoding.guess_cause(text, error.line, 'JSON')}")
    return None
