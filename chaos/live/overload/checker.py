"""Checks the figures of a phase against the guarantee under overload.

While a majority of the voters has the CPU time to renew the open sessions, no amount of other work ends a healthy
session or restarts a run. Excess work waits, or gets a definite rejection with a delay. Goodput stays above 80 % of the
calm rate, and the cluster is calm again within a TTL of the excess ending.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from chaos.live.overload.figures import TTL_S, Figures, Flood

GOODPUT_MIN = 0.8
PAUSE_MAX_S = TTL_S / 3
# Beyond these, a phase tests something else than the guarantee.
OUTAGE_MAX_S = TTL_S / 2
CPU_BEFORE_MAX = 0.9
CPU_IN_FLOOD_MIN = 0.7

EXIT_VIOLATED = 1
EXIT_INCONCLUSIVE = 3


def find_violations(figures: Figures) -> Iterator[str]:
    """Yield each violation as "kind: explanation"."""
    if figures.sessions_lost:
        yield f"session-lost: {figures.sessions_lost} of {figures.sessions} healthy clients lost their session or lease"
    if figures.leader.deposed:
        yield "leader-deposed: the function of a healthy leader was stopped, or another one started"
    if figures.leader.pause_s > PAUSE_MAX_S:
        yield f"leader-silent: the fenced store accepted no write for {figures.leader.pause_s:.1f} s"
    if figures.runs_restarted:
        yield f"run-restarted: {figures.runs_restarted} runs were interrupted or started again"
    if figures.runs_started < figures.runs_expected:
        yield f"run-missing: only {figures.runs_started} of {figures.runs_expected} runs started"
    if figures.calm_after_s is None or figures.calm_after_s > TTL_S:
        yield f"not-calm: the cluster was not calm {TTL_S:g} s after the excess had ended: {figures.unrest}"
    if figures.flood:
        yield from _check_flood(figures.flood)


def _check_flood(flood: Flood) -> Iterator[str]:
    calm, excess = flood.calm, flood.excess
    if excess.per_s <= GOODPUT_MIN * calm.per_s:
        yield f"low-goodput: {excess.per_s:.0f} calls a second in the flood, and {calm.per_s:.0f} before it"
    for calls in (calm, excess):
        if calls.unknown:
            yield f"unknown-outcome: {calls.callers} callers got {format_errors(calls.unknown)}"
        if calls.failed:
            yield f"no-delay: {calls.callers} callers got errors without a delay: {format_errors(calls.failed)}"
    if flood.stored is not None:
        confirmed = calm.confirmed + excess.confirmed
        unknown = sum(calm.unknown.values()) + sum(excess.unknown.values())
        if not confirmed <= flood.stored <= confirmed + unknown:
            yield f"wrong-outcome: {flood.stored} triggers are stored, of {confirmed} confirmed and {unknown} unknown"


def find_doubts(figures: Figures) -> Iterator[str]:
    """Yield each reason why the phase did not test the guarantee."""
    if figures.cpu_before > CPU_BEFORE_MAX:
        yield f"no-headroom: a voter used {figures.cpu_before:.0%} of its quota before the excess"
    if figures.outage_s > OUTAGE_MAX_S:
        yield f"long-outage: the voters were down for {figures.outage_s:.1f} s, which is over half of the TTL"
    if figures.flood and figures.flood.cpu < CPU_IN_FLOOD_MIN:
        yield f"no-overload: the busiest voter used only {figures.flood.cpu:.0%} of its quota in the flood"
    if figures.flood and not figures.flood.calm.per_s:
        yield "no-calm-rate: no call was confirmed before the flood"


def exit_status(phases: Sequence[Figures]) -> int:
    """Return 0 only if every phase tested the guarantee and kept it. A doubt never hides a violation."""
    if any(any(find_violations(each)) for each in phases):
        return EXIT_VIOLATED
    return EXIT_INCONCLUSIVE if not phases or any(any(find_doubts(each)) for each in phases) else 0


def format_errors(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {error}" for error, count in sorted(counts.items()))
