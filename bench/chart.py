"""Draw the first table of RESULTS.md as ``peers.svg``. Run ``python -m bench.chart`` after changing that table."""

from __future__ import annotations

import html
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(__file__).with_name("RESULTS.md")
CHART = Path(__file__).with_name("peers.svg")

WIDTH = 860
TOP = 64
ROW_HEIGHT = 26
PEER_X = 310
EQUAL_X = 690  # the position of a ratio of 1
DECADE_WIDTH = 125
FASTER_COLOUR = "#1f6feb"
SLOWER_COLOUR = "#bc4c00"


class Row(NamedTuple):
    case: str
    peer: str
    ratio: float  # Tenure's time divided by the peer's


def read_rows(page: str) -> list[Row]:
    """Read the page's first table, whose columns are the case, Tenure's time, the peer, and the peer's time."""
    table = next(block for block in page.split("\n\n") if block.startswith("|"))
    rows = []
    for line in table.splitlines()[2:]:
        plain = re.sub(r"\]\(.*?\)|[\[`]", "", line)
        case, ours, peer, theirs = (cell.strip() for cell in plain.strip("|").split("|"))
        rows.append(Row(case, peer, _read_ms(ours) / _read_ms(theirs)))
    return rows


def _read_ms(cell: str) -> float:
    found = re.match(r"([\d,.]+) (ms|s)\b", cell)
    if not found:
        raise ValueError(f"{cell!r} is not a time: start the cell like '4.5 s' or '12 ms'")
    return float(found[1].replace(",", "")) * (1_000 if found[2] == "s" else 1)


def draw(rows: Sequence[Row]) -> str:
    """Return an SVG image with one bar for each row, on a logarithmic scale."""
    bottom = TOP + ROW_HEIGHT * len(rows)
    size = f'viewBox="0 0 {WIDTH} {bottom + 12}" width="{WIDTH}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#1f2328">',
        '<rect width="100%" height="100%" fill="white"/>',
        _text(16, 26, "Tenure's time beside a peer's, on a logarithmic scale", 'font-weight="bold"'),
        _text(EQUAL_X - 8, TOP - 10, "Tenure is faster", f'text-anchor="end" fill="{FASTER_COLOUR}"'),
        _text(EQUAL_X + 8, TOP - 10, "Tenure is slower", f'fill="{SLOWER_COLOUR}"'),
    ]
    for number, row in enumerate(rows):
        parts += _draw_row(row, TOP + ROW_HEIGHT * number)
    parts += [f'<path d="M{EQUAL_X} {TOP - 24}V{bottom}" stroke="#59636e"/>', "</svg>"]
    return "\n".join(parts) + "\n"


def _draw_row(row: Row, top: int) -> Iterator[str]:
    factor = max(row.ratio, 1 / row.ratio)
    length = round(DECADE_WIDTH * math.log10(factor))
    label = f"{factor:.0f}×" if factor >= 10 else f"{factor:.1f}×"
    baseline = top + 18

    yield f'<path d="M16 {top}H{WIDTH - 16}" stroke="#eaeef2"/>'
    yield _text(16, baseline, row.case)
    yield _text(PEER_X, baseline, row.peer, 'fill="#59636e"')
    if row.ratio < 1:
        yield f'<rect x="{EQUAL_X - length}" y="{top + 5}" width="{length}" height="16" fill="{FASTER_COLOUR}"/>'
        yield _text(EQUAL_X - length - 6, baseline, label, 'text-anchor="end"')
    else:
        yield f'<rect x="{EQUAL_X}" y="{top + 5}" width="{length}" height="16" fill="{SLOWER_COLOUR}"/>'
        yield _text(EQUAL_X + length + 6, baseline, label)


def _text(x: int, y: int, content: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" {attributes}>{html.escape(content)}</text>'


if __name__ == "__main__":
    CHART.write_text(draw(read_rows(RESULTS.read_text(encoding="utf-8"))), encoding="utf-8")
