"""Print the pages of the Python API as JSON, by their file names.

griffe reads the client's source, so its optional dependencies are not needed.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TypeAlias, cast

import griffe

from scripts.docs.api_pages import COLUMNS, Headings, Sections, render_page
from scripts.docs.markdown import entries, escape, fence, link_pages

SOURCE = Path(__file__).resolve().parents[2] / "clients/python/src"
SUBMODULES = ("testing", "metering", "providers", "postgres", "redis", "temporal")
# The sections of the first page. An export that is not here goes to the low-level page.
MAIN = {
    "Agents and runs": "Agent Run SyncRun JobOptions OccurrenceInfo",
    "Steps and effects": "step effect data resource",
    "Leases": "Lease SyncLease",
    "Exceptions to raise": "Retry NotNow Permanent NotDone",
    "Exceptions to catch": (
        "TenureError ApprovalRejected RecordInProgress OccurrenceFailed OccurrenceUnknown ResultTimeout "
        "LeaseHeld LeaseLost"
    ),
}
# The methods that come first in their class.
FIRST = {"Agent": ("job", "leader", "run", "lifespan", "work")}
# The types and constants that are not exported, but that a reader of the signatures needs.
SUPPORTING = """
    HandlerOptions Given Seconds Dollars Schedule InDoubt Classify ErrorOutcome OwnerLoss Right retry_after.Answer
    redis.fence.Command Callback Known Fault Keys FINISH_TIMEOUT
"""
# The introduction of `Agent` describes these, so signatures omit their types.
COMMON_PARAMETERS = ("timeout: Seconds | None = None", "actor: str | None = None")
# An annotation reaches a class of a later part through the wiring, and an error through its private module.
PRIVATE_PATH = re.compile(r"\b(wiring\.\w+|errors)\.")
# A docstring with one of these phrases stands in for a signature.
BORROWS_ARGUMENTS = re.compile(r"^The blocking form of `|, with the arguments of `")
INTRODUCTIONS = {
    "python.md": """\
# Python API

Most programs need only these names. To learn them, start with the [Python guide](../guide/python.md).
`Seconds` stands for a number of seconds, a `timedelta` or text such as `"10m"`. For arguments named `*_ms`, a number
means milliseconds.

Other pages have the [modules](python-modules.md) for tests, metering and databases, and the
[low-level API](python-low-level.md).""",
    "python-modules.md": """\
# Python API: modules

These modules extend the [main API](python.md). [Agent loops](../guide/agent-loops.md) covers `tenure.frameworks`.""",
    "python-low-level.md": """\
# Python API: low level

This page has the clients behind an agent, and the options, values and exceptions that the
[main API](python.md) omits.""",
}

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
            if introduces_code:
                text += ":"
            yield link_pages(text)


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
        declaration = f"{stars}{each.name}{f': {each.annotation}' if each.annotation else ''}{default}"
        parameters.append(f"{each.name}=None" if declaration in COMMON_PARAMETERS else declaration)
    start = f"async {name}(" if "async" in function.labels else f"{name}("
    end = ")" if str(function.returns) == "None" else f") -> {function.returns}"
    end, *parameters = (PRIVATE_PATH.sub("", each) for each in (end, *parameters))
    line = start + ", ".join(parameters) + end
    return line if len(line) <= COLUMNS else "\n".join([start, *(f"    {each}," for each in parameters), end])


def render_signatures(name: str, function: griffe.Function) -> str:
    """Return the signatures of a function, except for an overload that only omits parameters of another."""
    overloads = function.overloads or [function]
    decorators = "".join(f"@{each.value}\n" for each in function.decorators if "contextmanager" in str(each.value))
    names = [{parameter.name for parameter in each.parameters} for each in overloads]
    shown = (each for each, own in zip(overloads, names, strict=True) if not any(own < other for other in names))
    return "\n".join(decorators + format_signature(name, each) for each in shown)


def render_function(name: str, function: griffe.Function) -> Iterator[str]:
    if not BORROWS_ARGUMENTS.search(function.docstring.value if function.docstring else ""):
        yield fence("python", render_signatures(name, function))
    yield from render_docstring(function)


def describe_attribute(attribute: griffe.Attribute) -> tuple[str, str]:
    declaration = f"{attribute.name}: {attribute.annotation}" if attribute.annotation else attribute.name
    text = "\n\n".join(render_docstring(attribute))
    if wrapped := re.match(r"_blocking\(Client\.(\w+)", str(attribute.value)):
        text = f"The blocking form of `Agent.{wrapped[1]}`."
    return f"`{PRIVATE_PATH.sub('', declaration)}`", text


def find_model(cls: griffe.Class, member: griffe.Object) -> str:
    """Return the other class that describes a member of this name, or "" if the member has its own description."""
    if see := re.fullmatch(rf"See `(\w+)\.{member.name}`\.", member.docstring.value if member.docstring else ""):
        return see[1]
    is_blocking = isinstance(member, griffe.Attribute) and str(member.value).startswith("_blocking")
    if cls.name == "Client" or (cls.name == "SyncClient" and is_blocking):
        of_agent = cls.package["_api.agent.Agent"].all_members.get(member.name)
        if of_agent and str(getattr(resolve(of_agent), "value", "")).startswith("_forward"):
            return "Agent"
        return "Client" if is_blocking else ""
    return ""


def is_internal(member: griffe.Object) -> bool:
    """Return True for private names, and for undocumented attributes that only a constructor assigns."""
    assigned = isinstance(member, griffe.Attribute) and member.labels == {"instance-attribute"} and member.value
    return member.name.startswith("_") or bool(assigned and not member.docstring)


def render_class(cls: griffe.Class, public: set[str]) -> Iterator[str]:
    bases = [f"`{base}`" for base in map(str, cls.bases) if base in public or base.endswith(("Error", "Exception"))]
    yield from render_docstring(cls)
    yield f"Extends {' and '.join(bases)}." if bases else ""
    # A public base class has its own section. The members of a private one are listed here.
    inherited = map(resolve, cls.inherited_members.values())
    members = [each for each in inherited if each.parent and each.parent.name not in public]
    members += map(resolve, cls.members.values())
    for each in members:
        # Users cannot construct a class that needs the client's connection.
        is_public = isinstance(each, griffe.Function) and "connection" not in each.parameters
        is_borrowed = cls.docstring and BORROWS_ARGUMENTS.search(cls.docstring.value)
        if is_public and each.name == "__init__" and (each.docstring or bases) and not is_borrowed:
            yield from render_function(cls.name, cast(griffe.Function, each))
    by_model: dict[str, list[griffe.Object]] = {"": []}
    for each in members:
        if not is_internal(each):
            by_model.setdefault(find_model(cls, each), []).append(follow_forward(each))
    members = by_model.pop("")
    yield entries(describe_attribute(each) for each in members if isinstance(each, griffe.Attribute))
    for model, shared in by_model.items():
        yield f"As in `{model}`: {', '.join(f'[`{each.name}`][{model}.{each.name}]' for each in shared)}."
    methods = {each.name: each for each in members if isinstance(each, griffe.Function)}
    if undescribed := [render_signatures(name, each) for name, each in methods.items() if not each.docstring]:
        yield fence("python", "\n".join(undescribed))
    for name in dict.fromkeys([*FIRST.get(cls.name, ()), *methods]):
        if methods[name].docstring:
            yield f"#### {cls.name}.{name}"
            yield from render_function(name, methods[name])


def follow_forward(member: griffe.Object) -> griffe.Object:
    """Return the method of `Client` to which a member of `Agent` forwards, or else the member itself."""
    if isinstance(member, griffe.Attribute) and str(member.value).startswith("_forward"):
        return resolve(member.package["_api.client.Client"].all_members[member.name])
    return member


def resolve(member: Member) -> griffe.Object:
    return member.final_target if isinstance(member, griffe.Alias) else member


def render_section(prefix: str, members: dict[str, griffe.Object], public: set[str]) -> Iterator[str]:
    for name, member in members.items():
        yield f"### {prefix}{name}"
        if isinstance(member, griffe.Class):
            yield from render_class(member, public)
        elif isinstance(member, griffe.Function):
            yield from render_function(name.rpartition(".")[2], member)
        else:
            yield fence("python", member.source.partition('\n"""')[0])
            yield from render_docstring(member)


def list_exports(module: griffe.Module) -> dict[str, griffe.Object]:
    """Return the names in ``__all__``. A name such as ``testing.cluster`` is both a module and a function in it."""
    found = {str(name): resolve(module[str(name)]) for name in module.exports or ()}
    return {name: resolve(each[name]) if each.is_module else each for name, each in found.items()}


def walk_definitions(module: griffe.Object) -> Iterator[griffe.Object]:
    for member in module.members.values():
        if isinstance(member, griffe.Module):
            yield from walk_definitions(member)
        elif not isinstance(member, griffe.Alias):
            yield member


def find_definition(package: griffe.Object, name: str) -> griffe.Object:
    found = [each for each in walk_definitions(package) if each.path.endswith(f".{name}")]
    found = [each for each in found if not each.path.startswith("tenure.v1.")]
    if len(found) != 1:
        raise LookupError(f"{name} in SUPPORTING must match one definition, not {[each.path for each in found]}")
    return found[0]


def render_main(exports: dict[str, griffe.Object]) -> Sections:
    sections: Sections = {}
    for title, names in MAIN.items():
        members = {name: exports[name] for name in names.split()}
        sections[title] = list(render_section("tenure.", members, set(exports)))
    return sections


def render_modules(package: griffe.Object, public: set[str]) -> Sections:
    sections: Sections = {}
    for name in SUBMODULES:
        members = render_section(f"tenure.{name}.", list_exports(package[name]), public)
        sections[f"tenure.{name}"] = [*render_docstring(package[name]), *members]
    return sections


def choose_section(name: str, member: griffe.Object) -> str:
    if name in ("Client", "SyncClient", "ConnectOptions", "connect", "connect_sync"):
        return "Clients"
    if member.module.name == "errors":
        return "Exceptions"
    return "Functions" if member.is_function else "Classes"


def render_low_level(package: griffe.Object, exports: dict[str, griffe.Object]) -> Sections:
    elsewhere = " ".join(MAIN.values()).split()
    sections: Sections = {"Clients": [], "Classes": [], "Functions": [], "Exceptions": []}
    for name, member in exports.items():
        if name not in elsewhere:
            sections[choose_section(name, member)] += render_section("tenure.", {name: member}, set(exports))
    supporting = [find_definition(package, name) for name in SUPPORTING.split()]
    sections["Types in signatures"] = list(render_section("", {each.name: each for each in supporting}, set(exports)))
    return sections


def link_names(page: str, text: str, headings: Headings) -> str:
    """Link each mention of a class or a method, such as `Run.checkpoint`, to its section.

    [`checkpoint`][Run.checkpoint] does the same with a shorter text.
    """
    anchors = Counter(heading.lower() for heading in headings.pages)

    def replace(found: re.Match[str]) -> str:
        text, member, name = found.groups()
        if member:  # An attribute has no section.
            return headings.link(member, text, page) if member in headings.pages else text
        # A single word in lower case may be a parameter.
        if name and (name[0].isupper() or "." in name):
            for heading in (name, f"tenure.{name}"):
                if heading in headings.pages and anchors[heading.lower()] == 1:
                    return headings.link(heading, found[0], page)
        return found[0]

    return re.sub(r"(?s)```.*?```|\[`[^`]+`\]\(|\[(`\w+`)\]\[([\w.]+)\]|`([^`]+)`", replace, text)


def render() -> dict[str, str]:
    package = resolve(griffe.load("tenure", search_paths=[SOURCE], allow_inspection=False))
    # The package computes its ``__all__``, so take the names that it imports for type checkers.
    imported = sorted(name for name, path in package.imports.items() if path.startswith("tenure._"))
    exports = {name: resolve(package[name]) for name in imported}
    sections = {
        "python.md": render_main(exports),
        "python-modules.md": render_modules(package, set(exports)),
        "python-low-level.md": render_low_level(package, exports),
    }
    pages = {page: render_page(INTRODUCTIONS[page], sections[page]) for page in sections}
    headings = Headings(pages)
    return {page: link_names(page, text, headings) for page, text in pages.items()}


if __name__ == "__main__":
    print(json.dumps(render()))
