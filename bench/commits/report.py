"""The tables of ``python -m bench commits``, and its aims."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping

from bench.commits.idle import Written
from bench.commits.latency import (
    ALONE,
    BUSY,
    CALLS,
    EFFECT,
    FOLLOWER,
    LEADER,
    LOCK,
    PLACES,
    RESULT,
    START,
    STEP,
    Case,
    Samples,
)

MET = "met"
_AT_BEST = {LOCK: 1.6, STEP: 1.8, EFFECT: 3.0, START: 1.8, RESULT: 3.5}
# The most syncs for the fastest call alone, and for the median of busy ones.
AIMS = {Case(call, ALONE, place): syncs for call, syncs in _AT_BEST.items() for place in PLACES}
AIMS |= {Case(LOCK, BUSY, LEADER): 3.0, Case(LOCK, BUSY, FOLLOWER): 3.7}
_COLUMNS = {"at best": ALONE, "median alone": ALONE, "median busy": BUSY}


def _summarize(column: str, found: list[float]) -> float:
    return min(found) if column == "at best" else statistics.median(found)


def latency_rows(unit: str, products: Mapping[str, Samples]) -> list[list[str]]:
    rows = [[f"{unit}, at the leader / a follower", *_COLUMNS]]
    for call, (product, samples) in itertools.product(CALLS, products.items()):
        if any(case.call == call for case in samples):
            rows.append([f"{call}, {product}"])
            for column, load in _COLUMNS.items():
                places = (samples.get(Case(call, load, place)) for place in PLACES)
                rows[-1].append(" / ".join(f"{_summarize(column, found):.1f}" if found else "-" for found in places))
    return rows


def aim_rows(samples: Samples) -> list[list[str]]:
    """Return a row for each aim, which ends with the verdict."""
    rows = []
    for case, aim in AIMS.items():
        column = "at best" if case.load == ALONE else "median busy"
        row = [f"{case.call}, {case.place}, {column}", f"{aim:.1f}"]
        if case in samples:
            syncs = _summarize(column, samples[case])
            rows.append([*row, f"{syncs:.2f}", MET if syncs <= aim else "MISSED"])
        else:
            rows.append([*row, "-", "not measured"])
    return rows


def idle_rows(days: Mapping[str, Written]) -> list[list[str]]:
    rows = [[name, f"{round(day.syncs, -3):,.0f}", f"{day.size_bytes / 1e9:.2f} GB"] for name, day in days.items()]
    return [["an idle voter in a day", "syncs", "written"], *sorted(rows)]
