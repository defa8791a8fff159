"""Draws a seeded sample of cosmic-ray's mutants.

cosmic-ray has eleven mutants of every `+` and one of every `and`. So the sample first draws places in the source, and
then one mutant of each place. A place is ranked by a hash of its text, so an edit elsewhere keeps its rank.
"""

from __future__ import annotations

import ast
import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


class Mutant(msgspec.Struct, frozen=True):
    path: str
    # The enclosing function or class, or "module".
    scope: str
    # The mutated line. It identifies the mutant within its scope.
    change: str
    line: int
    # The lines that replace the source lines from `line` on, and how many they replace.
    new_lines: list[str]
    replaced: int
    # A test can notice the mutant if it runs one of these lines.
    reached_by: list[int]
    # Whether the mutated code runs on import, so that any test of the file may notice it.
    on_import: bool

    @property
    def key(self) -> str:
        return f"{self.path} {self.scope}: {self.change}"

    def apply(self, source: str) -> str:
        lines = source.splitlines(keepends=True)
        lines[self.line - 1 : self.line - 1 + self.replaced] = self.new_lines
        return "".join(lines)


class Place(NamedTuple):
    path: str
    scope: str
    line: int
    # The text and column, and the count of identical lines in the scope up to this one.
    text: str
    column: int
    repeat: int


def draw(root: Path, paths: list[str], seed: int, size: int) -> list[Mutant]:
    """Return `size` mutants of the given files, each at another place."""

    def rank(place: Place, *more: object) -> bytes:
        return hashlib.sha256(repr((seed, *place._replace(line=0), *more)).encode()).digest()

    operators = {name: kind() for name in sorted(operator_names()) if not (kind := get_operator(name)).arguments()}
    sources = {path: (root / path).read_text() for path in paths}
    places: dict[Place, list[tuple[str, int]]] = {}
    for path, source in sources.items():
        places |= _find_places(path, source, operators)
    print(f"{sum(map(len, places.values()))} possible mutants at {len(places)} places", flush=True)
    mutants = []
    for place in sorted(places, key=rank)[:size]:
        choices = places[place]
        name, occurrence = choices[int.from_bytes(rank(place, "choice")) % len(choices)]
        source = sources[place.path]
        mutants.append(_describe(place, source, mutate_code(source, operators[name], occurrence)))
    return mutants


def _find_places(path: str, source: str, operators: dict[str, Any]) -> dict[Place, list[tuple[str, int]]]:
    """Return the operators that apply at each place, with cosmic-ray's number of the occurrence."""
    tree = ast.parse(source)
    lines = source.splitlines()
    scopes = _name_scopes(tree, len(lines))
    seen: Counter[tuple[str, str]] = Counter()
    repeats = {}
    for number, text in enumerate(lines, 1):
        seen[scopes[number], text.strip()] += 1
        repeats[number] = seen[scopes[number], text.strip()]
    annotations = list(_find_annotations(tree))
    nodes = [node for node in ast_nodes(get_ast(source)) if node.type not in ("name", "newline", "string")]
    places = defaultdict(list)
    for name, operator in operators.items():
        starts = (start for node in nodes for start, _ in operator.mutation_positions(node))
        for occurrence, (line, column) in enumerate(starts):
            if not any(start <= (line, column) < end for start, end in annotations):
                text = lines[line - 1].lstrip()
                indent = len(lines[line - 1]) - len(text)
                places[Place(path, scopes[line], line, text, column - indent, repeats[line])].append((name, occurrence))
    return places


def _name_scopes(tree: ast.Module, length: int) -> list[str]:
    scopes = ["module"] * (length + 1)
    for node in ast.walk(tree):
        if isinstance(node, Definition):
            outer = scopes[node.lineno]
            first = min(each.lineno for each in (node, *node.decorator_list))
            for line in range(first, (node.end_lineno or first) + 1):
                scopes[line] = node.name if outer == "module" else f"{outer}.{node.name}"
    return scopes


def _find_annotations(tree: ast.Module) -> Iterator[tuple[tuple[int, int], tuple[int, int]]]:
    """Yield the spans of type annotations. One that holds a call is left out, because msgspec enforces its bounds."""
    for node in ast.walk(tree):
        found = getattr(node, "annotation", None) or getattr(node, "returns", None)
        if found is not None and not any(isinstance(inner, ast.Call) for inner in ast.walk(found)):
            yield (found.lineno, found.col_offset), (found.end_lineno, found.end_col_offset)


def _describe(place: Place, source: str, mutated: str) -> Mutant:
    old = source.splitlines(keepends=True)
    new = mutated.splitlines(keepends=True)
    first = next(index for index, (before, after) in enumerate(zip(old, new, strict=False)) if before != after)
    while min(len(old), len(new)) > first and old[-1] == new[-1]:
        del old[-1], new[-1]
    removed = place.text.startswith("@") and place.column == 0
    change = f"without {place.text}" if removed else " ".join("".join(new[first:]).split("  # ")[0].split())
    if change in ("break", "continue") or place.text.startswith(("except", "for ")):
        change += f" (was {place.text.split('  # ')[0]})"
    if place.repeat > 1:
        change += f" ({place.repeat})"
    reached_by, on_import = _find_reaching_lines(ast.parse(source), place.line)
    return Mutant(place.path, place.scope, change, first + 1, new[first:], len(old) - first, reached_by, on_import)


def _find_reaching_lines(tree: ast.Module, line: int) -> tuple[list[int], bool]:
    """Return the lines of the statement at `line`. For code that runs on import, return the lines that use it."""

    def span(node: ast.stmt) -> range:
        first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
        return range(first, (node.end_lineno or first) + 1)

    *outer, statement = (node for node in ast.walk(tree) if isinstance(node, ast.stmt) and line in span(node))
    if any(isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) for node in outer):
        body = getattr(statement, "body", None)
        is_header = body is not None and line < body[0].lineno and not isinstance(statement, Definition)
        return list(range(statement.lineno, body[0].lineno) if body and is_header else span(statement)), False
    names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    if isinstance(statement, Definition):
        names = {statement.name}
    uses = [node for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute)]
    used = {node.lineno for node in uses if (node.id if isinstance(node, ast.Name) else node.attr) in names}
    return sorted({*used, *span(statement)}), True
