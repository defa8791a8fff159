"""The rules between modules that .importlinter cannot state."""

from __future__ import annotations

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from scripts.source_files import ROOT
from tests.structure.source import fits, imports, modules, nodes_of

pytestmark = pytest.mark.gate


def used_modules(path: Path, known: set[str]) -> set[str]:
    """The files that a file imports from: ``from a import b`` is about a.b when that is a module, else about a."""
    found: set[str] = set()
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            inner = (f"{node.module}.{alias.name}" for alias in node.names)
            found.update(name if name in known else str(node.module) for name in inner)
    return found & known


def test_files_form_no_import_cycle() -> None:
    """import-linter misses a cycle through an `__init__.py`, and rejects directories that use each other."""
    paths = dict(modules())
    TopologicalSorter({name: used_modules(path, set(paths)) for name, path in paths.items()}).prepare()


def test_no_module_is_unused() -> None:
    """Every module is imported by another file of the project, run as a program, or an entry point."""
    used: set[str] = set()
    files = [*(p for _, p in modules()), *(ROOT / "tests").rglob("*.py"), *(ROOT / "scripts").rglob("*.py")]
    for path in files:
        used |= imports(path)
        # Modules imported by name at run time: lazy commands, processes started with -m.
        used |= set(re.findall(r"[\"'](?:-m\s+)?([a-z_]+(?:\.[a-z_]+)+)[\"':]", path.read_text()))
    for name, path in modules():
        if path.name in ("__init__.py", "__main__.py") or "if __name__ ==" in path.read_text():
            continue
        if fits(name, "sidecar.core.legacy") and len(ast.parse(path.read_text()).body) == 1:
            continue  # a level that needs no code has only its description
        assert name in used, f"{name} is used by nothing"


def private_members(nodes: list[ast.AST]) -> set[str]:
    """Return the names that a file's classes define in their bodies, or assign on ``self`` or ``cls``."""
    bodies = [each for node in nodes if isinstance(node, ast.ClassDef) for each in node.body]
    names = {each.name for each in bodies if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}
    assigned = [node for each in bodies if isinstance(each, ast.Assign | ast.AnnAssign) for node in ast.walk(each)]
    names |= {node.id for node in assigned if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    names |= {node.attr for node in nodes if is_own(node) and isinstance(node.ctx, ast.Store)}
    return {name for name in names if name.startswith("_") and not name.endswith("__")}


def is_own(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "cls", "super()")


# Members of the standard library, of httpx and of Slack's SDK that have the same name as one of ours.
FOREIGN = {"os._exit", "loop._selector", "made._transport", "error.response._client"}
# Those of Django's models and SQLAlchemy's rows and transactions.
FOREIGN |= {"model._state", "row._data", "row._parent", "row._parent._keys", "transaction._connections"}
FOREIGN |= {"proxy._setup"}  # of Django's lazy objects


def test_no_file_uses_a_private_member_of_another() -> None:
    packages = ("tenure", "sidecar")
    trees = {name: nodes_of(path) for name, path in modules() if any(fits(name, p) for p in packages)}
    members = {name: private_members(tree) for name, tree in trees.items()}
    ours = set().union(*members.values()) - {"_replace", "_fields"}  # these are public in named tuples
    found = {
        f"{name}: {ast.unparse(node)}"
        for name, tree in trees.items()
        for node in tree
        if isinstance(node, ast.Attribute) and node.attr in ours and node.attr not in members[name]
        if not is_own(node) and ast.unparse(node) not in FOREIGN
    }
    assert not found
