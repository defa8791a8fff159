"""A page of the documentation as a reader works through it: blocks of code, and what they are told to do in between.

A reader pastes a block of ``sh`` into the terminal, and runs one of ``python``. Other blocks are to be read. Comments,
which nobody sees on the page, say what else happens:

=================== ====================================================================================================
``with: COMMAND``   on top of a page: commands and agents find a cluster that this ``tenure dev`` runs. ``with: tenure``
                    means that Tenure is installed, and nothing runs
``terminal: NAME``  the reader goes on in this terminal, a new one at its first mention
``do: COMMAND``     something that the page supposes, or tells the reader in words. ``start``: it does not end by itself
``key: ^C``         the reader presses it. Unless it is a plain letter, this ends what is at work in this terminal
``says: TEXT``      the last command there says so, at once or after a while (a regular expression)
``paste: TEXT``     the reader pastes this part of what it has said
=================== ====================================================================================================

These are about the next block:

=================== ====================================================================================================
``save: FILE``      it is saved in this file
``stays:``          its last command does not end by itself
``before: PYTHON``  a snippet of Python supposes this
``elsewhere: WHO``  it is not run here: this file of the project does it, or it needs WHO
=================== ====================================================================================================

An uppercase name that a ``do`` has assigned (``TOKEN=$(...)``) stands for its value in later blocks.

The pages in ``SCRIPTS`` have no such comments. Their scripts list the same directives, one per line, and
``block: HEADING`` stands for the page's next block, which must be under that heading.

The variable ``MANUAL`` can name a directory with a release's pages and scripts, which then replace today's.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

ABOUT_A_BLOCK = {"save", "stays", "before", "elsewhere"}
DIRECTIVES = ABOUT_A_BLOCK | {"with", "terminal", "do", "start", "key", "says", "paste"}
PART = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$|<!-- ([a-z-]+):(.*?)-->", re.DOTALL | re.MULTILINE)
HERE = Path(__file__).resolve().parent
SCRIPTS = {
    HERE.parents[1] / "README.md": HERE / "readme.script",
    HERE.parents[1] / "docs/guide/leader-election.md": HERE / "leader-election.script",
    HERE.parents[1] / "docs/start/install.md": HERE / "install.script",
    HERE.parents[1] / "docs/start/tutorial.md": HERE / "tutorial.script",
}
ASSIGNED = re.compile(r"(?:^|[ ;])([A-Z][A-Z0-9_]*)=")


@dataclass(frozen=True)
class Part:
    """``kind``: the language of a block, or the word of a comment."""

    kind: str
    text: str
    line: int

    @property
    def is_block(self) -> bool:
        return self.kind not in DIRECTIVES


def parts(page: Path) -> Iterator[Part]:
    return _scripted(_locate(page), _locate(SCRIPTS[page])) if page in SCRIPTS else _written(_locate(page))


def _locate(file: Path) -> Path:
    manual = os.environ.get("MANUAL")
    return Path(manual, file.relative_to(HERE.parents[1])) if manual else file


def block(page: str, containing: str) -> str:
    """Return the only block with this text on a page below docs/, for a test that runs it.

    Pass literal strings, so that test_coverage.py finds the call.
    """
    found = [part.text for part in parts(HERE.parents[1] / "docs" / page) if part.is_block and containing in part.text]
    assert len(found) == 1, f"{len(found)} blocks of {page} contain {containing!r}"
    return found[0]


def split_readme() -> tuple[list[Part], str, list[Part]]:
    """Return the README's steps in the checkout, its install commands, and the steps of its first job and leader."""
    steps = list(parts(HERE.parents[1] / "README.md"))
    at = [(step.kind, step.text) for step in steps].index(("elsewhere", "scripts/check_install.py"))
    return steps[:at], steps[at + 1].text, steps[at + 2 :]


def _scripted(page: Path, script: Path) -> Iterator[Part]:
    blocks = list(_written(page))
    assert all(part.is_block for part in blocks), f"{page.name} has test comments; move them to {script.name}"
    lines = page.read_text().splitlines()
    line = 1
    for step in filter(None, script.read_text().splitlines()):
        word, _, words = step.partition(":")
        if word == "block":
            block = blocks.pop(0)
            line = block.line
            heading = next(each for each in reversed(lines[:line]) if re.match("#+ ", each))
            assert heading.lstrip("# ") == words.strip(), f"{page.name}:{line} is not under '{words.strip()}'"
            yield block
        else:
            assert word in DIRECTIVES, f"{script.name}: not known: {word}"
            yield Part(word, words.strip(), line)
    assert not blocks, f"{script.name} does not reach {page.name}:{blocks[0].line}"


def _written(page: Path) -> Iterator[Part]:
    text = page.read_text()
    for match in PART.finditer(text):
        indent, language, block, word, words = match.groups()
        line = text.count("\n", 0, match.start()) + 1
        if word is None:
            yield Part(language, re.sub(f"^{indent}", "", block, flags=re.MULTILINE).removesuffix("\n"), line)
        else:
            assert word in DIRECTIVES, f"{page.name}:{line}: not known: {word}"
            yield Part(word, words.strip(), line)


def filled_in(text: str, values: Mapping[str, str]) -> str:
    """``--token TOKEN`` with the value that a reader would copy there."""
    return re.sub(r"\b[A-Z][A-Z0-9_]*\b(?!=)", lambda word: values.get(word[0], word[0]), text)
