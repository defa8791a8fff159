"""Render docs/reference/typescript.md with TypeDoc, and condense its output into one page."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.docs.markdown import join, link

HERE = Path(__file__).resolve().parent
INTRODUCTION = """\
# TypeScript API

This page lists every export of the `tenure` package, with its doc comment. To learn the client, start with the
[TypeScript guide](../guide/typescript.md)."""
FIRST = ("Agent", "Run")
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
            blocks += [f"#### {name}{'' if member.startswith(chr(92)) else '.'}{member}", body]
        elif title not in REPEATS and not (name != "TenureError" and INHERITED_BY_ERRORS.search(body)):
            if title == "Call Signature":  # Overloads share a comment. Print it after the last one only.
                blocks[-1] = blocks[-1].removesuffix(body.rpartition("```")[2])
            blocks.append(body)


def render() -> str:
    with TemporaryDirectory() as directory:
        subprocess.run([HERE / "node_modules/.bin/typedoc", "--out", directory], cwd=HERE, check=True, timeout=300)
        main = list(read_exports(Path(directory, "index.md").read_text(), ""))
        ai = list(read_exports(Path(directory, "ai.md").read_text(), "ai."))
        testing = list(read_exports(Path(directory, "testing.md").read_text(), "testing."))
    sections: dict[str, list[str]] = {"Agents and runs": [], "Functions": [], "Interfaces": [], "Type aliases": []}
    for kind, name, blocks in main:
        title = "Agents and runs" if name in FIRST else "Errors" if kind == "Classes" else kind.capitalize()
        sections.setdefault(title, []).extend(blocks)
    sections["tenure/ai"] = [block for _, _, blocks in ai for block in blocks]
    sections["tenure/testing"] = [block for _, _, blocks in testing for block in blocks]
    contents = "\n".join(f"* {link(title)}" for title in sections)
    body = join(block for title, blocks in sections.items() for block in (f"## {title}", *blocks))

    # TypeDoc's links point to its own headings. Redirect those to exports, and turn the others into plain code.
    names = {name.rpartition(".")[2]: name for _, name, _ in ai + testing + main}
    body = re.sub(
        r"\[(`([^`]+)`)\]\([^)]*\)",
        lambda found: link(names[found[2]], found[1]) if found[2] in names else found[1],
        body,
    )
    return join([INTRODUCTION, contents]) + "\n" + body
