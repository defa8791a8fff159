"""Writes the report for one or more chaos runs as HTML, JSON and JUnit XML.

``report.html`` is self-contained, so it can be emailed, printed and read without JavaScript. ``report.json`` holds the
verdicts (``summary.Summary``). ``junit.xml`` has a test case for each scenario and guarantee.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from chaos.history import History
from chaos.report import page
from chaos.report.summary import as_json, as_junit, summarize
from chaos.verdict import Verdict


def write(runs: Iterable[tuple[History, Verdict]], directory: Path) -> Path:
    """Write the three report files to a directory, creating it if needed, and return the path of the HTML file.

    ``runs`` is consumed one item at a time, so a generator needs to keep only one history in memory.
    """
    directory.mkdir(parents=True, exist_ok=True)  # fail early, before the slow checks run
    summaries = []
    sections = []
    for place, (history, verdict) in enumerate(runs, 1):
        summaries.append(summarize(history, verdict))
        sections.append(page.section(place, summaries[-1], history))
    (directory / "report.json").write_bytes(as_json(summaries))
    (directory / "junit.xml").write_bytes(as_junit(summaries))
    path = directory / "report.html"
    path.write_text(page.render(summaries, sections), encoding="utf-8")
    return path
