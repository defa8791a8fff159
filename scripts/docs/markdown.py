"""Markdown that renders alike on GitHub and on the site."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

CODE_SPAN = re.compile(r"(`[^`]+`)")


def escape(text: str) -> str:
    """Keep Markdown from interpreting plain text. Code spans and the markers of list items stay as they are."""
    pieces = CODE_SPAN.split(text)
    for index in range(0, len(pieces), 2):
        piece = re.sub(r"(?<!^)\*|\*(?! )|[\[\]]|(?<!\w)_", r"\\\g<0>", pieces[index], flags=re.MULTILINE)
        pieces[index] = piece.replace("<", "&lt;")
    return "".join(pieces)


def link_pages(text: str) -> str:
    """Turn each mention of a page, such as docs/guide/jobs.md, into a link from docs/reference."""
    return re.sub(r"\bdocs/([\w/-]+\.md(?:#[\w-]+)?)", r"[\g<0>](../\1)", text)


def fence(language: str, code: str) -> str:
    return f"```{language}\n{code}\n```"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    cells = [[" ".join(cell.split()).replace("|", "\\|") for cell in row] for row in rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in [header, ["---"] * len(header), *cells]) if cells else ""


def entries(items: Iterable[tuple[str, str]]) -> str:
    """Return a list of the names that have a description, followed by a line of those that have none."""
    items = list(items)
    described = [f"* {name}. {textwrap.indent(text, '    ').lstrip()}" for name, text in items if text]
    others = ", ".join(name for name, text in items if not text)
    return "\n".join([*described, f"* {others}"] if others else described)


def link(heading: str, text: str = "", page: str = "") -> str:
    """Return a link to a heading, by default on the same page."""
    anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}]({page}#{anchor})"


def join(blocks: Iterable[str]) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"
