"""Print docs/reference/python.md. griffe reads the client's source, so its optional dependencies are not needed."""

from __future__ import annotations

import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TypeAlias, cast

import griffe

from scripts.docs.markdown import escape, fence, join, link, link_pages

SOURCE = Path(__file__).resolve().parents[2] / "clients/python/src"
SUBMODULES = ("testing", "metering", "providers", "postgres", "redis", "temporal")
# The classes that come first, and the methods that come first in them.
FIRST = {"Agent": ("job", "run", "lifespan", "work"), "Run": ("step", "once"), "SyncRun": ("step", "once")}
# The types and constants that are not exported, but that a reader of the signatures needs. Each is MODULE.NAME.
SUPPORTING = """
    jobs.HandlerOptions testing.runs.Given durations.Seconds usage.Dollars jobs.Schedule effects.InDoubt dedup.Classify
    dedup.ErrorOutcome dedup.OwnerLoss _fencing.Right _providers.retry_after.Answer redis.fence.Command
    lease.Callback testing._explore.scenario.Fault testing._explore.checker.Keys _jobs.calls.FINISH_TIMEOUT
"""
COLUMNS = 100
INTRODUCTION = """\
# Python API

This page lists every public name of the `tenure` package, with its docstring. To learn the client, start with the
[Python guide](../guide/python.md). `Seconds` stands for a number of seconds, a `timedelta` or text such as `"10m"`."""

Member: TypeAlias = griffe.Object | griffe.Alias


def render_docstring(item: Member) -> Iterator[str]:
    """Convert the little reStructuredText that the docstrings use: ``code``, and an indented block after ``::``."""
    pieces = re.split(r"::\n\n((?: {4}.*(?:\n+|$))+)", item.docstring.value if item.docstring else "")
    for index, piece in enumerate(pieces):
        if index % 2:
            yield fence("python", textwrap.dedent(piece).strip())
        elif text := escape(piece.replace("``", "`")).strip():
            introduces_code = index + 1 < len(pieces) and not piece[-1].isspace()
            text = re.sub(r"(?m)^    ([\w.]+): ", r"* `\1`: ", text).replace("\n" + " " * 8, "\n  ")  # under "Args:"
            text = re.sub(r"(?m)^([^* \n].*\n)(?=\* )", r"\1\n", text)  # a blank line before a list
            yield link_pages(text) + ":" * introduces_code


def format_signature(name: str, function: griffe.Function) -> str:
    kinds = griffe.ParameterKind
    parameters: list[str] = []
    for each in function.parameters:
        if each.name in ("self", "cls") or each.name.startswith("_"):
            continue
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(each.kind or kinds.keyword_only, "")
        if each.kind is kinds.keyword_only and not any(earlier.startswith("*") for earlier in parameters):
            parameters.append("*")
        default = f" = {each.default}" if each.default is not None and not stars else ""
        parameters.append(f"{stars}{each.name}{f': {each.annotation}' if each.annotation else ''}{default}")
    start = f"{'async ' * ('async' in function.labels)}def {name}("
    end = f") -> {function.returns}"
    if function.name == "__init__":
        start = f"{name}("
        end = ")"
    line = start + ", ".join(parameters) + end
    return line if len(line) <= COLUMNS else "\n".join([start, *(f"    {each}," for each in parameters), end])


def render_function(name: str, function: griffe.Function) -> Iterator[str]:
    decorators = "".join(f"@{each.value}\n" for each in function.decorators if "contextmanager" in str(each.value))
    yield fence(
        "python", "\n".join(decorators + format_signature(name, each) for each in function.overloads or [function])
    )
    yield from render_docstring(function)


def format_attribute(attribute: griffe.Attribute) -> str:
    declaration = f"{attribute.name}: {attribute.annotation}" if attribute.annotation else attribute.name
    text = "\n\n".join(render_docstring(attribute))
    if wrapped := re.match(r"_blocking\w*\((Client\.\w+)", str(attribute.value)):
        text = f"The blocking form of `{wrapped[1]}`."
    return f"* `{declaration}`" + (f". {textwrap.indent(text, '    ').lstrip()}" if text else "")


def is_internal(member: griffe.Object) -> bool:
    """Return True for private names, and for undocumented attributes that only a constructor assigns."""
    assigned = isinstance(member, griffe.Attribute) and member.labels == {"instance-attribute"} and member.value
    return member.name.startswith("_") or bool(assigned and not member.docstring)


def render_class(cls: griffe.Class, public: set[str]) -> Iterator[str]:
    bases = [f"`{base}`" for base in map(str, cls.bases) if base in public or base.endswith(("Error", "Exception"))]
    yield from render_docstring(cls)
    yield f"Derived from {' and '.join(bases)}." if bases else ""
    # A public base class has its own section. The members of a private one are listed here.
    inherited = map(resolve, cls.inherited_members.values())
    members = [each for each in inherited if each.parent and each.parent.name not in public]
    members += map(resolve, cls.members.values())
    for each in members:
        # Users cannot construct a class that needs the client's connection.
        is_public = isinstance(each, griffe.Function) and "connection" not in each.parameters
        if is_public and each.name == "__init__" and (each.docstring or bases):
            yield from render_function(cls.name, cast(griffe.Function, each))
    members = [each for each in members if not is_internal(each)]
    yield "\n".join(format_attribute(each) for each in members if isinstance(each, griffe.Attribute))
    methods = {each.name: each for each in members if isinstance(each, griffe.Function)}
    for name in dict.fromkeys([*FIRST.get(cls.name, ()), *methods]):
        yield f"#### {cls.name}.{name}"
        yield from render_function(name, methods[name])


def resolve(member: Member) -> griffe.Object:
    return member.final_target if isinstance(member, griffe.Alias) else member


def render_section(prefix: str, members: dict[str, griffe.Object], public: set[str]) -> Iterator[str]:
    for name, member in members.items():
        yield f"### {prefix}{name}"
        if isinstance(member, griffe.Class):
            yield from render_class(member, public)
        elif isinstance(member, griffe.Function):
            yield from render_function(name, member)
        else:
            yield fence("python", member.source.partition('\n"""')[0])
            yield from render_docstring(member)


def list_exports(module: griffe.Module) -> dict[str, griffe.Object]:
    """Return the names in ``__all__``. A name such as ``testing.cluster`` is both a module and a function in it."""
    found = {str(name): resolve(module[str(name)]) for name in module.exports or ()}
    return {name: resolve(each[name]) if each.is_module else each for name, each in found.items()}


def render() -> Iterator[str]:
    package = griffe.load("tenure", search_paths=[SOURCE], allow_inspection=False)
    exports = list_exports(package["_exports"])
    errors = {name: each for name, each in exports.items() if each.module.name == "errors"}
    rest = {name: each for name, each in exports.items() if name not in errors and name not in FIRST}
    sections = {
        "Agents and runs": ("tenure.", {name: exports[name] for name in FIRST}),
        "Classes": ("tenure.", {name: each for name, each in rest.items() if not each.is_function}),
        "Functions": ("tenure.", {name: each for name, each in rest.items() if each.is_function}),
        "Exceptions": ("tenure.", errors),
    } | {f"tenure.{name}": (f"tenure.{name}.", list_exports(package[name])) for name in SUBMODULES}
    supporting = [package[path] for path in SUPPORTING.split()]
    sections["Types in signatures"] = ("", {each.name: each for each in supporting})
    yield INTRODUCTION
    yield "\n".join(f"* {link(title)}" for title in sections)
    for title, (prefix, members) in sections.items():
        yield f"## {title}"
        if title.startswith("tenure."):
            yield from render_docstring(package[title.removeprefix("tenure.")])
        yield from render_section(prefix, members, set(exports))


def link_names(page: str) -> str:
    """Link each mention of a class or a method, such as `Run.once`, to its section."""
    headings = re.findall(r"(?m)^####? (.*)", page)
    anchors = Counter(heading.lower() for heading in headings)
    targets = {
        name: heading
        for heading in headings
        for name in (heading, heading.removeprefix("tenure."))
        if anchors[heading.lower()] == 1 and (name[0].isupper() or "." in name)
    }

    def replace(found: re.Match[str]) -> str:
        return link(targets[found[1]], found[0]) if found[1] in targets else found[0]

    return re.sub(r"(?s)```.*?```|`([^`]+)`", replace, page)


if __name__ == "__main__":
    print(link_names(join(render())), end="")
