"""Parses a file of YAML, JSON or TOML into nodes. The suffix .json or .toml names the format, or else the content."""

from __future__ import annotations

import re

from sidecar.files import json_nodes, yaml_nodes
from sidecar.files.yaml_nodes import Node, YamlError
from sidecar.text import decoding

# JSON quotes its first key. YAML in flow style also starts with a bracket, but rarely quotes that key.
_JSON = re.compile(r'[\s\[]*+\{\s*+"')
# TOML starts with a table header or an assignment, after any comments. A job file in YAML cannot start with either.
_TOML = re.compile(r"""(?:\s++|#.*+)*+(?:\[\[?[\w. "'-]++\]\]?[^\S\n]*+(?:#|\n|\Z)|[\w."'-]++[^\S\n]*+=)""")


def documents(content: bytes, file: str = "") -> tuple[list[Node], list[YamlError]]:
    """Parse a file, and return its non-empty documents and all errors. ``file`` is its name, if it has one."""
    try:
        text = yaml_nodes.decode(content)
    except YamlError as error:
        return [], [error]
    suffix = file.lower().rpartition(".")[2]
    if suffix == "json" or _JSON.match(text):
        try:
            return json_nodes.parse(text)
        except json_nodes.JsonSyntaxError as error:
            # Without that suffix, a file can be YAML that only starts as JSON does.
            if suffix != "json" and not (as_yaml := yaml_nodes.parse(text))[1]:
                return as_yaml
            if suffix not in ("yaml", "yml"):
                return [], [YamlError(error.line, f"{error}{decoding.guess_cause(text, error.line)}")]
    if suffix == "toml" or _TOML.match(text):
        from sidecar.files import toml_nodes

        return toml_nodes.parse(text)
    return yaml_nodes.parse(text)
