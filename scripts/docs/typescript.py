"""Render the pages of the TypeScript API from the output of TypeDoc."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.docs.api_pages import COLUMNS, Headings, Sections, render_page
from scripts.docs.markdown import entries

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
    "Steps and effects": "step KeyOptions effect EffectOptions data resource",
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
# A type that has most of the properties of one of these only refers to it.
MODELS = ("JobOptions", "ChangeOptions", "KeyOptions", "RetryOptions")
TABLE = re.compile(r"^\| (?:Property|Name) \|.*\n.*((?:\n\|.*)+)", re.MULTILINE)
LINK = re.compile(r"(\[`[^`]+`\]\([^)]*\))")
HEADING = re.compile(r"^(#+) (.*)\n", re.MULTILINE)


def unwrap(signature: str) -> str:
    """Put a signature on one line if it fits."""
    signature = signature.removeprefix("function ")
    line = re.sub(r"(?<=\() | (?=\))|;(?= })", "", " ".join(signature.split()))
    return line if len(line) <= COLUMNS else signature


def read_exports(text: str, prefix: str) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the kind, the name and the blocks of each export. Only exports and their methods keep a heading."""
    pieces = HEADING.split(text)
    kind = ""
    name = ""
    blocks: list[str] = []
    for marks, title, body in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True):
        body = re.sub(r'<a id=".*?"></a> ?| +$', "", body, flags=re.MULTILINE).strip().removesuffix("***").strip()
        body = re.sub(r"(?<=[|(] )\\\| ", "", body)  # the bar before the first member of a long union
        body = re.sub(r"(?s)(?<=^```ts\n).*?(?=\n```)", lambda code: unwrap(code[0]), body)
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


def format_type(markdown: str) -> str:
    """Merge TypeDoc's many code spans of a type into as few as its links allow."""
    pieces = LINK.split(markdown)
    for index in range(0, len(pieces), 2):
        pieces[index] = re.sub(r"\S.*\S|\S", r"`\g<0>`", re.sub(r"[`\\]", "", pieces[index]))
    return "".join(pieces)


def read_properties(table: str) -> dict[str, tuple[str, str]]:
    """Return the declaration and the description of each property in one of TypeDoc's tables, by its name."""
    found = TABLE.search(table)
    properties = {}
    for row in found[1].strip().splitlines() if found else ():
        name, kind, *others = row.removeprefix("| ").removesuffix(" |").split(" | ")
        text = others[0] if others and others[0] != "-" and "| Description |" in table else ""
        if text or "." not in name:  # The type of an object already shows its fields.
            properties[name] = (format_type(f"{name}: {kind}"), text.replace("\\|", "|"))
    return properties


def list_properties(name: str, table: str, models: dict[str, dict[str, tuple[str, str]]]) -> str:
    """Turn a table of properties into a list, without those that one of the ``models`` describes."""
    properties = read_properties(table)
    sentences = []
    for model, described in models.items():
        missing = [each for each in described if properties.get(each) != described[each]]
        if model != name and len(missing) <= 1 < len(described) - len(missing):
            sentences.append(f"[`{model}`]()" + (f" except {missing[0].replace('?', '')}" if missing else ""))
            properties = {each: entry for each, entry in properties.items() if each not in described or each in missing}
    if name in MAIN["Errors to throw"].split():
        del properties["`name`"]  # It repeats the name of the class.
    inherited = f"It has the properties of {', and of '.join(sentences)}.\n\n" if sentences else ""
    return (inherited + entries(properties.values())).strip()


def shorten(name: str, blocks: list[str], models: dict[str, dict[str, tuple[str, str]]]) -> list[str]:
    """Give properties and accessors one list, and overloads one block of code."""
    shortened: list[str] = []
    for block in filter(None, blocks):
        block = TABLE.sub(lambda table: list_properties(name, table[0], models), block)
        if accessor := re.fullmatch(r"(?s)```ts\nget (\w+)\(\)(.*?);\n```(.*)", block):
            shortened[-1] += "\n" + entries([(f"`{accessor[1]}{accessor[2]}`", accessor[3].strip())])
        elif block.startswith("```ts\n") and shortened[-1].endswith("```"):
            shortened[-1] = shortened[-1].removesuffix("```") + block.removeprefix("```ts\n")
        else:
            shortened.append(block)
    return shortened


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
    models = {name: read_properties("\n".join(blocks)) for _, name, blocks in exports if name in MODELS}
    unplaced = {name: shorten(name, blocks, models) for _, name, blocks in exports}
    low_level: Sections = {"Functions": [], "Interfaces": [], "Type aliases": []}
    sections = {
        "typescript.md": take_sections(MAIN, unplaced),
        "typescript-low-level.md": low_level,
    }
    for kind, name, _ in exports:
        if name in unplaced:
            low_level.setdefault(choose_section(kind, name), []).extend(unplaced[name])
    pages = {page: render_page(INTRODUCTIONS[page], sections[page]) for page in sections}
    headings = Headings(pages)
    return {page: redirect_links(page, text, headings) for page, text in pages.items()}
