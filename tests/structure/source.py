"""Lists the project's modules, their syntax and their imports."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

from scripts.source_files import ROOT, list_source_files

CLIENT = ROOT / "clients" / "python" / "src"
source_files = functools.cache(list_source_files)


def modules() -> Iterator[tuple[str, Path]]:
    """Every module of ours that is not a test and not generated, by dotted name."""
    for folder in ("sidecar", "chaos", "bench", "examples"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            if "node_modules" not in path.parts:
                yield dotted(path, ROOT), path
    for path in sorted((CLIENT / "tenure").rglob("*.py")):
        if path.parent.name != "v1":
            yield dotted(path, CLIENT), path


def dotted(path: Path, base: Path) -> str:
    parts = path.relative_to(base).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@functools.cache
def nodes_of(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


@functools.cache
def imports(path: Path) -> set[str]:
    """Dotted names that a file imports, wherever in the file; `from a import b` counts as both a and a.b."""
    found: set[str] = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            found.add(node.module or "")
            found.update(f"{node.module}.{alias.name}" for alias in node.names)
    return found


def fits(name: str, prefix: str) -> bool:
    return name == prefix or name.startswith(prefix + ".")
