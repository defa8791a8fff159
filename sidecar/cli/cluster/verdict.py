"""The default output of ``tenure status``: the verdict, then each problem, switch and warning, and the approvals."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from sidecar.cli.cluster import doubtful_successes
from sidecar.cli.cluster.problems import print_brief
from sidecar.cli.switches.reports import format_state
from sidecar.cli.terminal import output
from sidecar.cli.terminal.stubs import cluster_pb2, overview_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story.problems.listing import count_unlisted, list_problems
from sidecar.story.problems.wording import look, visible
from sidecar.text import display
from sidecar.text.elections import describe_spread, name_or_family
from sidecar.text.warnings import list_warnings

SWITCHES_MAX = 3


def print_verdict(
    target: Target,
    status: cluster_pb2.GetStatusResponse,
    now: overview_pb2.GetOverviewResponse | None,
    limit: int | None = None,
) -> None:
    """Print up to ``limit`` problems of each kind. ``now`` is None if the overview could not be fetched."""
    known = now or overview_pb2.GetOverviewResponse()
    problems = list_problems(known, target.shell)
    total = len(problems) + count_unlisted(known)
    # The first line stands for a problem of this node itself.
    others = [each for each in problems if (each.kind, each.name) != ("node", status.node_id)]
    shown = [each for _, of_kind in groupby(others, lambda each: each.kind) for each in islice(of_kind, limit)]
    unlisted = count_unlisted(known) + len(others) - len(shown)
    switches = list(_describe_switches(target, known))
    warnings = format_warnings(status, now)

    node = status.node_id
    if not status.ready:
        output.line(f"{node} is NOT READY: {status.not_ready_reason}")
    if now is None:
        output.line(f"What needs attention is not known: tenure status --all{target.connection_flags}")
    elif total:
        output.line(format_total(total) + (f" That includes {node}." if len(others) < len(problems) else ""))
    elif status.ready and (switches or warnings):
        output.line(f"{node} is ready, but {'some work is switched off' if switches else 'there are warnings'}.")
    elif status.ready:
        output.line(f"Nothing needs attention. {node} is ready: {_count(now)}.")
    if status.ready and not total:
        output.lines(map(display.one_line, _describe_leaders(target, known)))

    for problem in shown:
        print_brief(problem)
    if unlisted > 0:
        rest = "status --all" if limit else "dashboard --all-tenants"
        output.lines(["", f"and {unlisted} more: tenure {rest}{target.connection_flags}"])
    for switch in switches:  # The total leaves them out, so they follow all that it counts.
        print_brief(switch)
    if warnings:
        output.lines(["", *warnings])
    if pending := known.approvals_total:
        approvals = f"{display.pluralize(pending, 'approval')} {'is' if pending == 1 else 'are'} pending"
        output.lines(["", f"{approvals}: {target.shell.command('approval ls --all-tenants')}"])
    if known.doubtful_successes.latest and (shown or switches or warnings):
        print()
    doubtful_successes.print_line(target, known)


def _describe_switches(target: Target, now: overview_pb2.GetOverviewResponse) -> Iterator[overview_pb2.Problem]:
    """Yield entries for the active switches, except for an automatic pause that is listed as a problem."""
    shell = target.shell
    if len(now.switches) > SWITCHES_MAX:
        sentence = f"{now.switches_total} switches are stopping work."
        yield overview_pb2.Problem(sentence=sentence, actions=[look(shell.command("switch ls"))])
        return

    paused = (each for each in now.groups if each.example.cause == overview_pb2.JOB_CAUSE_AUTOMATIC_PAUSE)
    listed = {(group.example.tenant, name) for group in paused for name in group.names}
    for switch in (each for each in now.switches if (each.tenant, each.job) not in listed):
        if switch.job:
            scope = shell.name(switch.tenant, switch.job)
        else:
            scope = f"Tenant {switch.tenant}" if switch.tenant else "The fleet"
        sentence = f"{scope} is {format_state(switch.mode)}."
        show = look(shell.command(f"switch show {switch.switch_id}"))
        yield overview_pb2.Problem(sentence=sentence, error=visible(switch.reason), actions=[show])


def _count(now: overview_pb2.GetOverviewResponse) -> str:
    counts = {"node": len(now.nodes), "agent": sum(team.agents for team in now.teams), "job": now.jobs_total}
    deferred = f" ({now.postponed_total} deferred)" if now.postponed else ""
    return ", ".join(display.pluralize(count, noun) for noun, count in counts.items()) + deferred


def _describe_leaders(target: Target, now: overview_pb2.GetOverviewResponse) -> Iterator[str]:
    for lease in now.leaders:
        name = (f"{lease.tenant}/" if target.tenant_flag(lease.tenant) else "") + name_or_family(lease)
        if lease.election.HasField("family"):
            yield f"{name} has {describe_spread(lease.election.family)}."
            continue
        for holder in lease.holders:
            process = f"pid {holder.pid}" if holder.pid else f"session {holder.session_id}"
            state = "is stopping in" if holder.killed_by else "is led by"
            yield f"{name} {state} {holder.agent or 'an agent'} on {holder.host or 'an unknown host'} ({process})."
    if rest := now.leaders_total - sum(lease.election.family.led or 1 for lease in now.leaders):
        yield f"and {rest} more: tenure lease ls --all-tenants{target.connection_flags}"


def format_total(total: int) -> str:
    return f"{display.pluralize(total, 'problem')} {'needs' if total == 1 else 'need'} attention."


def format_warnings(status: cluster_pb2.GetStatusResponse, now: overview_pb2.GetOverviewResponse | None) -> list[str]:
    """Return a line for each warning. ``status`` is used only if there is no overview."""
    found = list_warnings(status, (), ()) if now is None else now.verdict.warnings
    return [f"WARNING   {warning}" for warning in found]
