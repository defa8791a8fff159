"""Formats the figures of the phases as text."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from chaos.live.overload.checker import find_doubts, find_violations, format_errors
from chaos.live.overload.figures import Figures, Flood


def _of_flood(format_cell: Callable[[Flood], str]) -> Callable[[Figures], str]:
    return lambda each: format_cell(each.flood) if each.flood else "-"


ROWS: dict[str, Callable[[Figures], str]] = {
    "": lambda each: each.phase,
    "sessions lost": lambda each: f"{each.sessions_lost} of {each.sessions}",
    "leader deposed": lambda each: str(each.leader.deposed),
    "leader's writes": lambda each: f"{each.leader.writes:,}",
    "runs restarted": lambda each: f"{each.runs_restarted} of {each.runs_started}",
    "calm calls/s": _of_flood(lambda flood: f"{flood.calm.per_s:.0f}"),
    "flood calls/s": _of_flood(lambda flood: f"{flood.excess.per_s:.0f}"),
    "goodput": _of_flood(lambda flood: f"{flood.excess.per_s / flood.calm.per_s:.0%}" if flood.calm.per_s else "-"),
    "rejected": _of_flood(lambda flood: f"{sum(flood.excess.rejected.values()):,}"),
    "unknown outcomes": _of_flood(lambda flood: f"{sum(flood.excess.unknown.values()):,}"),
    "relay moves": lambda each: str(each.relay_moves),
    "all voters down": lambda each: f"{each.outage_s:.1f} s" if each.outage_s else "-",
    "calm after": lambda each: "never" if each.calm_after_s is None else f"{each.calm_after_s:.1f} s",
    "quota used before": lambda each: f"{each.cpu_before:.0%}",
    "  in the flood": _of_flood(lambda flood: f"{flood.cpu:.0%}"),
    "  afterwards": lambda each: f"{each.cpu_after:.0%}",
}


def format_table(phases: Sequence[Figures]) -> Iterator[str]:
    for title, format_cell in ROWS.items():
        yield f"  {title:<18}" + "".join(f"{format_cell(each):>16}" for each in phases)


def format_verdict(figures: Figures) -> Iterator[str]:
    violations, doubts = list(find_violations(figures)), list(find_doubts(figures))
    yield f"  {figures.phase} {'FAILED' if violations else 'is inconclusive' if doubts else 'passed'}: {figures.load}"
    if figures.flood and figures.flood.excess.rejected:
        yield f"    rejected with a delay: {format_errors(figures.flood.excess.rejected)}"
    yield from (f"    {line}" for line in (*violations, *doubts))
