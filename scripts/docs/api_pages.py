"""The parts that the API pages of both clients share."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from scripts.docs.markdown import join, link

# The blocks of each section, by its title.
Sections = dict[str, list[str]]
COLUMNS = 100
# A signature of one line, below its heading, needs no block of code.
SHORT_SIGNATURE = re.compile(r"(?m)^(###.*\n\n)```\w+\n([^`\n]+)\n```")


def render_page(introduction: str, sections: Mapping[str, Sequence[str]]) -> str:
    """Return a page whose table of contents lists the names in each section."""
    contents = []
    body = []
    for title, blocks in sections.items():
        names = [block.removeprefix("### ") for block in blocks if block.startswith("### ")]
        links = [link(name, f"`{name.removeprefix(f'{title}.').removeprefix('tenure.')}`") for name in names]
        contents.append(f"* {link(title)}: {', '.join(links)}")
        body += [f"## {title}", *blocks]
    return SHORT_SIGNATURE.sub(r"\1`\2`", join([introduction, "\n".join(contents), *body]))


class Headings:
    """The page on which each name or method is described."""

    def __init__(self, pages: Mapping[str, str]) -> None:
        self.pages: dict[str, str] = {}
        for page, text in pages.items():
            self.pages |= dict.fromkeys(re.findall(r"(?m)^####? (.*)", text), page)

    def link(self, heading: str, text: str, from_page: str) -> str:
        page = self.pages[heading]
        return link(heading, text, "" if page == from_page else page)
