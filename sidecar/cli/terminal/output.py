"""Print results to standard output as JSON, YAML, lines or tables."""

from __future__ import annotations

import io
import sys
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Any, TextIO

from sidecar.text import display, wrapping
from sidecar.text.wrapping import width

# Width of the label column in "label  value" output, in characters.
INDENT = 10
GAP = 2  # spaces between the columns of a table


def print_json(value: Any) -> None:
    print(display.as_json(value, ascii_only=(sys.stdout.encoding or "utf-8").lower() != "utf-8"))


def print_yaml(value: Any) -> None:
    from sidecar.files.job_yaml import dump

    print_file(dump(value))


def print_file(text: str) -> None:
    """Print YAML as UTF-8 in any locale. Escapes in place of other characters would change its values."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)
    print(text, end="")


def line(text: str, stream: TextIO | None = None) -> None:
    """Print one line to standard output or ``stream``. On a terminal, wrap it between words.

    Control characters are escaped and line breaks are indented, since the text may quote agents or programs.
    """
    columns = _terminal_columns(stream or sys.stdout)
    for each in display.foreign(text, INDENT).split("\n"):
        print("\n".join(wrapping.wrap(each, columns)) if columns else each, file=stream)


def lines(texts: Iterable[str]) -> None:
    for text in texts:
        line(text)


def _terminal_columns(stream: TextIO) -> int:
    """Return the width of the terminal, or 0 if the output goes to a file or a pipe."""
    if not stream.isatty():
        return 0
    import shutil

    return shutil.get_terminal_size().columns


class Table:
    """A table that never truncates a cell, so that values can be copied or parsed.

    If the terminal is too narrow and ``wide`` is not set, the columns in ``extra`` are dropped in that order. Then
    cells wrap between words. If even that is not enough, each row is printed as a list of its cells. Rows can be
    printed in batches. The first batch determines which columns are shown.
    """

    def __init__(self, headings: Sequence[str], *, extra: Sequence[str] = (), wide: bool = False) -> None:
        self._headings = headings
        self._extra = extra
        self._limit = 0 if wide else _terminal_columns(sys.stdout)
        self._widths = list(map(width, headings))
        self._shown: list[int] = []
        self._has_heading = False

    def print(self, rows: Iterable[Sequence[object]]) -> None:
        """Print a batch of rows, with the headings before the first batch. Later batches can widen the columns."""
        cells = [[display.one_line(str(cell)) for cell in row] for row in rows]
        for row in cells:
            self._widths = [max(widest, width(cell)) for widest, cell in zip(self._widths, row, strict=True)]
        if not self._shown:  # The first batch decides which columns are shown.
            self._shown = self._columns()
        widths = self._fit([self._headings, *cells])
        if widths is None:  # The terminal is too narrow for a table.
            for row in cells:
                self._print_as_list(row)
            return
        if not self._has_heading:
            self._has_heading = True
            heading = self._format(self._headings, widths)
            print(f"\x1b[1m{heading}\x1b[0m" if sys.stdout.isatty() else heading)
        for row in cells:
            print(self._format(row, widths))

    def _columns(self) -> list[int]:
        """Return the indexes of the columns to show, dropping ``extra`` columns until the table fits."""
        kept = list(range(len(self._headings)))
        for heading in self._extra:
            if self._is_too_wide(self._widths[at] for at in kept):
                kept.remove(self._headings.index(heading))
        return kept

    def _is_too_wide(self, widths: Iterable[int]) -> bool:
        has_limit = self._limit > 0
        return has_limit and sum(each + GAP for each in widths) - GAP > self._limit

    def _fit(self, rows: Sequence[Sequence[str]]) -> dict[int, int] | None:
        """Return the width of each shown column, narrowing the widest first. Return None if the words do not fit."""
        widths = {at: self._widths[at] for at in self._shown}
        if not self._is_too_wide(widths.values()):
            return widths

        # Cells wrap only between words, so a column needs at least its longest word.
        least = {at: max(wrapping.longest_word(row[at]) for row in rows) for at in widths}
        if self._is_too_wide(least.values()):
            # A single column gains nothing from being printed as a list, so let it overflow.
            return None if len(least) > 1 else least

        # Start at the terminal's width, so that a very long cell does not take many rounds.
        widths = {at: min(each, self._limit) for at, each in widths.items()}
        while self._is_too_wide(widths.values()):
            shrinkable = [at for at in widths if widths[at] > least[at]]
            widest = max(shrinkable, key=widths.__getitem__)
            widths[widest] -= 1
        return widths

    @staticmethod
    def _format(row: Sequence[str], widths: dict[int, int]) -> str:
        """Format a row, on several lines if cells must wrap. ``widths`` maps each shown column to its width."""
        wrapped_cells = []
        for column, most in widths.items():
            cell = row[column]
            wrapped_cells.append([cell] if width(cell) <= most else wrapping.fill(cell, most))
        row_lines = []
        for parts in zip_longest(*wrapped_cells, fillvalue=""):
            padded = [
                part + " " * (most - width(part) + GAP) for part, most in zip(parts, widths.values(), strict=True)
            ]
            row_lines.append("".join(padded).rstrip())
        return "\n".join(row_lines)

    def _print_as_list(self, row: Sequence[str]) -> None:
        label = max(width(self._headings[at]) for at in self._shown) + GAP
        lines(f"{self._headings[at]:<{label}}{row[at]}" for at in self._shown)
        print()


def print_table(
    headings: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    empty: str = "",
    optional: Sequence[str] = (),
    **how: Any,
) -> None:
    """Print a table, or the message ``empty`` if there are no rows. Other keyword arguments go to ``Table``.

    Each column in ``optional`` is left out if it has only dashes.
    """
    every = list(rows)
    for heading in optional:
        at = headings.index(heading)
        if all(row[at] == "-" for row in every):
            headings = [*headings[:at], *headings[at + 1 :]]
            every = [[*row[:at], *row[at + 1 :]] for row in every]
    if empty and not every:
        print(empty)
    else:
        Table(headings, **how).print(every)
