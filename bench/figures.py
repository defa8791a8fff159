"""Benchmark results, and their formatting as tables with medians, ranges and ratios."""

from __future__ import annotations

import itertools
import math
import re
import statistics
from collections.abc import Iterator, Mapping, Sequence

import msgspec

REFERENCE = "etcd"
HOW_TO_READ = (
    'Each figure is the median of its rounds. "range" is their lowest and highest value, and "/ etcd" is the figure '
    "divided by etcd's. Both refer to the first measure in the row, so a ratio above 1 is better for a rate and worse "
    'for a time or a size. "CPU µs" is the CPU time per operation over all processes. The columns after it break that '
    "time down by process."
)
# Number formats, keyed by the suffix of the measure's name.
NUMBER_FORMATS = {"_per_s": "{:,.0f}", "_ms": "{:,.2f}", "_mb": "{:,.0f}", "_cores": "{:.4f}", "_s": "{:.1f}"}


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of sorted values, for a share above 0 and up to 1. Return 0 without values."""
    return ordered[math.ceil(len(ordered) * share) - 1] if ordered else 0.0


class Figure(msgspec.Struct, kw_only=True):
    """The results of one product in one benchmark case.

    ``rounds`` maps each measure to its value in every round. Products are compared by the first measure.
    """

    workload: str
    case: str
    product: str
    clients: int = 0
    rounds: dict[str, list[float]]

    def median(self, measure: str) -> float:
        return statistics.median(self.rounds[measure])


class Machine(msgspec.Struct, kw_only=True):
    """The machine that a run used. Results from different machines are not comparable."""

    processor: str
    cores: int
    memory_gb: float
    system: str
    python: str
    fdatasync_ms: float  # median time to append a few bytes and sync them to disk
    versions: dict[str, str]
    day: str


class Results(msgspec.Struct, kw_only=True):
    machine: Machine
    figures: list[Figure] = []
    how: str = ""  # a sentence that gives the number and length of rounds
    notes: list[str] = []  # skipped products, failures and their causes

    def add(self, workload: str, case: str, product: str, measures: Mapping[str, float], clients: int = 0) -> None:
        """Record the measurements of one round."""
        known = self.one(workload, case, product, clients)
        if known is None:
            known = Figure(workload=workload, case=case, product=product, clients=clients, rounds={})
            self.figures.append(known)
        for name, value in measures.items():
            known.rounds.setdefault(name, []).append(value)

    def of(self, workload: str, product: str = "") -> list[Figure]:
        return [each for each in self.figures if each.workload == workload and product in ("", each.product)]

    def one(self, workload: str, case: str, product: str, clients: int = 0) -> Figure | None:
        for each in self.of(workload, product):
            if (each.case, each.clients) == (case, clients):
                return each
        return None


def table(figures: Sequence[Figure]) -> list[list[str]]:
    """Return a header and one row per figure, grouped by case. Omit empty columns. See ``HOW_TO_READ``."""
    measures = list(dict.fromkeys(name for figure in figures for name in figure.rounds))
    rows = [["case", "clients", "product", *map(_heading, measures), "range", f"/ {REFERENCE}"]]
    for case, clients in dict.fromkeys((figure.case, figure.clients) for figure in figures):
        together = [each for each in figures if (each.case, each.clients) == (case, clients)]
        reference = next((each for each in together if each.product == REFERENCE), None)
        for each in together:
            shown = [_format_value(name, each.median(name)) if name in each.rounds else "" for name in measures]
            crowd = f"{clients:,}" if clients else ""
            rows.append([case, crowd, each.product, *shown, _range(each), _ratio(each, reference)])
    filled = [any(column[1:]) for column in zip(*rows, strict=True)]
    return [list(itertools.compress(row, filled)) for row in rows]


def _heading(measure: str) -> str:
    words = measure.replace("_per_s", "/s").replace("_", " ")
    return re.sub(r"\b(cpu|mb|kb)\b", lambda found: found[0].upper(), words)


def _format_value(measure: str, value: float) -> str:
    return next(
        (shape.format(value) for end, shape in NUMBER_FORMATS.items() if measure.endswith(end)), f"{value:,.0f}"
    )


def _range(figure: Figure) -> str:
    measure, values = next(iter(figure.rounds.items()))
    if len(values) == 1:
        return ""
    return f"{_format_value(measure, min(values))} to {_format_value(measure, max(values))}"


def _ratio(figure: Figure, reference: Figure | None) -> str:
    measure = next(iter(figure.rounds))
    if reference is None or measure not in reference.rounds or not reference.median(measure):
        return ""
    return f"{figure.median(measure) / reference.median(measure):.2f}"


def format_plain(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the table as plain text, with text aligned left and numbers aligned right."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = zip(row, widths, strict=True)
        yield "  ".join(cell.rjust(width) if _is_number(cell) else cell.ljust(width) for cell, width in cells).rstrip()


def _is_number(cell: str) -> bool:
    return cell[:1] in tuple("0123456789") and " " not in cell


def format_markdown(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    first, *rest = rows
    yield f"| {' | '.join(first)} |"
    yield f"|{' --- |' * len(first)}"
    for row in rest:
        yield f"| {' | '.join(row)} |"
