"""The default output of ``tenure status``: the verdict, then each problem, switch and warning."""

from __future__ import annotations

from collections.abc import Iterator

from sidecar.cli.cluster import doubtful_successes
from sidecar.cli.cluster.problems import Problems
from sidecar.cli.cluster.warnings import list_schedule_warnings, list_warnings
from sidecar.cli.terminal import output
from sidecar.cli.terminal.stubs import cluster_pb2, overview_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display


def print_verdict(
    target: Target,
    status: cluster_pb2.GetStatusResponse,
    now: overview_pb2.GetOverviewResponse | None,
    limit: int | None = None,
) -> None:
    """Print up to ``limit`` problems of each kind. ``now`` is None if the overview could not be fetched."""
    known = now or overview_pb2.GetOverviewResponse()
    problems = Problems(target, known)
    kinds = list(problems.by_kind())
    shown = [entry for entries, _ in kinds for entry in entries[:limit]]
    total = sum(len(entries) + max(0, unlisted) for entries, unlisted in kinds)
    switches = problems.switches()
    warnings = list(_warning_lines(status, known))

    node = status.node_id
    if not status.ready:
        output.line(f"{node} is NOT READY: {status.not_ready_reason}")
    if now is None:
        output.line(f"What needs attention is not known: tenure status --all{target.connection_flags}")
    elif total:
        output.line(f"{display.pluralize(total, 'problem')} {'needs' if total == 1 else 'need'} attention.")
    elif status.ready and (switches or warnings):
        output.line(f"{node} is ready, but {'some work is switched off' if switches else 'there are warnings'}.")
    elif status.ready:
        output.line(f"Nothing needs attention. {node} is ready: {_count(now)}.")

    for entry in (*shown, *switches):
        output.lines(["", display.one_line(entry.sentence)])
        if entry.note:
            output.line(f"  {display.one_line(entry.note)}")
        output.line(f"    {entry.command}")
    if total > len(shown):
        rest = "status --all" if limit else "dashboard --all-tenants"
        output.lines(["", f"and {total - len(shown)} more: tenure {rest}{target.connection_flags}"])
    if warnings:
        output.lines(["", *warnings])
    if known.doubtful_successes.latest and (shown or switches or warnings):
        print()
    doubtful_successes.print_line(target, known)


def _count(now: overview_pb2.GetOverviewResponse) -> str:
    counts = {"node": len(now.nodes), "agent": sum(team.agents for team in now.teams), "job": now.jobs_total}
    deferred = f" ({now.postponed_total or len(now.postponed)} deferred)" if now.postponed else ""
    return ", ".join(display.pluralize(count, noun) for noun, count in counts.items()) + deferred


def _warning_lines(status: cluster_pb2.GetStatusResponse, now: overview_pb2.GetOverviewResponse) -> Iterator[str]:
    yield from list_schedule_warnings(status)
    if status.open_access:
        yield f"access    {status.open_access}"
    yield from list_warnings(status, now)
