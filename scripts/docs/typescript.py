"""Render the pages of the TypeScript API from the output of TypeDoc."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.docs.api_pages import Headings, Sections, render_page

HERE = Path(__file__).resolve().parent
INTRODUCTIONS = {
    "typescript.md": """\
# TypeScript API

Most programs need only these names. To learn them, start with the [TypeScript guide](../guide/typescript.md).

Another page has [the remaining options, values and errors](typescript-low-level.md).""",
    "typescript-low-level.md": """\
# TypeScript API: low level

This page has the options, values and errors that the [main API](typescript.md) omits.""",
}
# The sections of the first page. An export that is not here goes to the low-level page.
MAIN = {
    "Agents and runs": "Agent Run JobOptions Occurrence Lease",
    "Steps and effects": "step effect EffectOptions",
    "Models and tests": "meteredFetch patient ai.durable testing.runHandler testing.runLeader",
    "Errors to throw": "Retry NotNow Permanent NotDone",
    "Errors to catch": "TenureError ApprovalRejected RecordInProgress OccurrenceFailed ResultTimeout LeaseHeld",
}
# The prefix of the names in each of TypeDoc's files.
PREFIXES = {"index.md": "", "*ai.md": "ai.", "*testing.md": "testing."}
# TypeDoc's sections that only repeat the signature above them.
REPEATS = {"Type Parameters", "Parameters", "Returns", "Implements", "Implementation of", "Extended by"}
REPEATS |= {"Inherited from", "Overrides"}
INHERITED_BY_ERRORS = re.compile(r"details\?: ErrorDetails|`retryDelayMs` ")
HEADING = re.compile(r"^(#+) (.*)\n", re.MULTILINE)


def read_exports(text: str, prefix: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the kind, the name and the blocks of each export. Only exports and their methods keep a heading."""
    pieces = HEADING.split(text)
    kind = ""
    name = ""
    blocks: list[str] = []
    for marks, title, body in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True):
        body = re.sub(r'<a id=".*?"></a> ?| +$', "", body, flags=re.MULTILINE).strip().removesuffix("***").strip()
        body = re.sub(r"(?<=[|(] )\\\| ", "", body)  # the bar before the first member of a long union
        if marks == "##":
            kind = title
        elif marks == "###":
            name = prefix + title.removesuffix("()")
            blocks = [f"### {name}", body]
            yield kind, name, blocks
        elif title == "Extends":
            # An interface's table already lists the properties that it inherits from the package's own types.
            if kind == "Classes" or body in ("- `AsyncDisposable`", "- `ErrorOptions`"):
                blocks.append(f"Extends {body.removeprefix('- ')}.")
        elif title.endswith("()"):
            member = title.removesuffix("()")
            is_symbol = member.startswith("\\[")
            method = name + member if is_symbol else f"{name}.{member}"
            blocks += [f"#### {method}", body]
        elif title not in REPEATS and not (name != "TenureError" and INHERITED_BY_ERRORS.search(body)):
            if title == "Call Signature":  # Overloads share a comment. Print it after the last one only.
                blocks[-1] = blocks[-1].removesuffix(body.rpartition("```")[2])
            blocks.append(body)


def take_sections(wanted: dict[str, str], unplaced: dict[str, list[str]]) -> Sections:
    sections: Sections = {title: [] for title in wanted}
    for title, names in wanted.items():
        for name in names.split():
            sections[title] += unplaced.pop(name)
    return sections


def choose_section(kind: str, name: str) -> str:
    module, _, _ = name.rpartition(".")
    if module:
        return f"tenure/{module}"
    return "Errors" if kind == "Classes" else kind.capitalize()


def redirect_links(page: str, text: str, headings: Headings) -> str:
    """Point TypeDoc's links to the sections of exports, and turn its other links into plain code."""

    def replace(found: re.Match[str]) -> str:
        for prefix in PREFIXES.values():
            if prefix + found[2] in headings.pages:
                return headings.link(prefix + found[2], found[1], page)
        return found[1]

    return re.sub(r"\[(`([^`]+)`)\]\([^)]*\)", replace, text)


def render() -> dict[str, str]:
    exports: list[tuple[str, str, list[str]]] = []
    with TemporaryDirectory() as directory:
        subprocess.run([HERE / "node_modules/.bin/typedoc", "--out", directory], cwd=HERE, check=True, timeout=300)
        for file, prefix in PREFIXES.items():
            (path,) = Path(directory).rglob(file)
            exports += read_exports(path.read_text(), prefix)
    unplaced = {name: blocks for _, name, blocks in exports}
    low_level: Sections = {"Functions": [], "Interfaces": [], "Type aliases": []}
    sections = {
        "typescript.md": take_sections(MAIN, unplaced),
        "typescript-low-level.md": low_level,
    }
    for kind, name, blocks in exports:
        if name in unplaced:
            low_level.setdefault(choose_section(kind, name), []).extend(blocks)
    pages = {page: render_page(INTRODUCTIONS[page], sections[page]) for page in sections}
    headings = Headings(pages)
    return {page: redirect_links(page, text, headings) for page, text in pages.items()}
