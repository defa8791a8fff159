"""The core and the decisions of replay import no clock, I/O or randomness."""

from __future__ import annotations

import ast

import pytest

from tests.structure.source import fits, imports, modules, nodes_of

pytestmark = pytest.mark.gate

PURE = {
    "__future__", "abc", "collections", "enum", "functools", "hashlib", "heapq", "itertools", "operator", "typing",
    "bisect", "zlib", "types", "struct", "msgspec", "re", "unicodedata",
}  # fmt: skip


def test_the_core_is_pure() -> None:
    for name, path in modules():
        if fits(name, "sidecar.core"):
            outside = {used.split(".")[0] for used in imports(path)} - {"sidecar"} - PURE
            assert not outside, f"{name} imports {sorted(outside)}"


def test_the_decisions_of_replay_are_pure() -> None:
    pure = [f"tenure._durable.{name}" for name in ("decisions", "explanations", "facts", "journal.entries")]
    allowed = [*pure, *PURE, "dataclasses", "math", "tenure.v1.dedup_pb2", "tenure.v1.job_pb2"]
    paths = dict(modules())
    for name in pure:
        for used in imports(paths[name]) - {"tenure.v1"}:
            assert any(fits(used, each) for each in allowed), f"{name} imports {used}"
        for node in nodes_of(paths[name]):
            assert not isinstance(node, ast.AsyncFunctionDef | ast.With | ast.Global), f"{name}:{node.lineno}"
            assert not (isinstance(node, ast.Name) and node.id in ("open", "print")), f"{name}:{node.lineno}"
