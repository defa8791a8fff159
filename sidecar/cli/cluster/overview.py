"""``tenure status --all``, and its wide form: each problem in full, switches, recent changes, agents and nodes."""

from __future__ import annotations

import sys
from statistics import median

from sidecar.cli.approvals import print_approvals
from sidecar.cli.budgets import print_budgets
from sidecar.cli.cluster import doubtful_successes
from sidecar.cli.cluster.problems import print_in_full
from sidecar.cli.cluster.totals import print_leases, print_totals
from sidecar.cli.cluster.verdict import format_total, format_warnings, print_verdict
from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.failures import REFUSED
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.stubs import audit_pb2, overview_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story.problems.listing import count_unlisted, list_problems
from sidecar.story.problems.nodes import list_voters
from sidecar.text import display
from sidecar.text.money import is_used_up
from sidecar.text.warnings import rejects_keys

RECENT_MAX = 10
LOST_MAX = 3
OBJECTS_MAX = 3
ROWS_MAX = 10
RESTART_MS = 30_000


async def show_all(target: Target) -> None:
    """Print the overview. Exit with status 1 for an outage, a troubled job, an alerting election or a lost voter."""
    now: overview_pb2.GetOverviewResponse = await calls.send(target, overview_pb2.GetOverviewRequest(), ready=False)
    if target.json:
        target.print(calls.as_dict(now))
    elif target.output is OutputFormat.WIDE:
        _print(target, now)
    else:
        print_verdict(target, now.status, now)
    is_alerting = any(each.election.alerting for each in now.troubled_elections)
    is_full = any(rejects_keys(each.limit, each.used, each.of) for each in now.limits)
    if now.troubled_total or is_alerting or is_full or _lacks_voter(now) or not now.status.ready:
        raise SystemExit(REFUSED)


def _lacks_voter(now: overview_pb2.GetOverviewResponse) -> bool:
    """Return True if a voter cannot vote, or has been unreachable for longer than a restart takes."""
    started_ms = next((each.started_wall_ms for each in now.nodes if each.node_id == now.status.node_id), 0)
    return any(
        each.cannot_vote or (not each.connected and now.wall_ms - max(each.heard_wall_ms, started_ms) > RESTART_MS)
        for each in list_voters(now)
    )


def _print(target: Target, now: overview_pb2.GetOverviewResponse) -> None:
    status = now.status
    flags = target.connection_flags
    if not status.ready:
        output.line(f"{status.node_id} is NOT READY: {status.not_ready_reason}")
    problems = list_problems(now, target.shell)
    total = len(problems) + count_unlisted(now)
    if total:
        print(format_total(total))
    needs = "needs" if now.troubled_total == 1 or now.jobs_total == 1 else "need"
    print(f"{now.troubled_total or 'none'} of {display.pluralize(now.jobs_total, 'job')} {needs} attention")
    print_totals(now)
    for problem in problems:
        print_in_full(problem)
    _print_rest(total, shown=len(problems))

    _print_deferred(target, now)
    if now.approvals:
        print("\nawaiting approval")
        print_approvals(target, now.approvals, everywhere=True)
        _print_rest(now.approvals_total, f": tenure approval ls --all-tenants{flags}", len(now.approvals))
    _print_exhausted_budgets(target, now, flags)
    _print_switches(target, now, flags)
    doubtful_successes.print_table(target, now)
    if now.changes or now.notes:
        print("\nrecent changes")
        target.print_table(("when (UTC)", "who", "what", "why"), _recent_rows(now), extra=("who",))

    print()
    _print_tenants(target, now)
    _print_lost_agents(now)
    print_leases(target, now)
    print()
    headings = ("node", "state", "version", "clock", "write latency", "disk free", "memory", "started (UTC)")
    # The offsets are from the leader's clock, which may be the wrong one.
    median_ms = round(median([each.clock_offset_ms for each in now.nodes if each.HasField("clock_offset_ms")] or [0]))
    target.print_table(headings, (_node_row(node, median_ms) for node in now.nodes))
    needed = [node.memory_needed_bytes if node.connected else 0 for node in now.nodes]
    if needed and all(needed):
        print(f"memory    {-(-max(needed) // 10**6):,} MB for each voter is a safe limit for the present state")
    output.lines(format_warnings(status, now))
    # On a short terminal, the first lines have scrolled away by now.
    if total and sys.stdout.isatty():
        print(f"\n{format_total(total)} See above.")


def _print_deferred(target: Target, now: overview_pb2.GetOverviewResponse) -> None:
    if now.postponed:
        print("\ndeferred")
        waits = ((f"{job.tenant}/{job.name}", display.wall(job.postponed_until_wall_ms), job.postponed_by)
                 for job in now.postponed[:ROWS_MAX])  # fmt: skip
        target.print_table(("job", "until", "why"), waits)
        _print_rest(now.postponed_total)


def _print_exhausted_budgets(target: Target, now: overview_pb2.GetOverviewResponse, flags: str) -> None:
    exhausted = [budget for budget in now.budgets if budget.waiting or is_used_up(budget)]
    if not exhausted:
        return
    print("\nexhausted budgets")
    print_budgets(target, exhausted)
    # The sidecar lists exhausted budgets first. More can be missing only if all listed ones are exhausted.
    if len(exhausted) == len(now.budgets):
        _print_rest(now.budgets_total, f" to check: tenure budget ls --all-tenants{flags}", len(exhausted))


def _print_switches(target: Target, now: overview_pb2.GetOverviewResponse, flags: str) -> None:
    if not now.switches:
        return
    print("\nactive switches")
    rows = []
    for switch in now.switches[:ROWS_MAX]:
        mode = display.enum(switch, "mode")
        scope = "/".join(filter(None, (switch.tenant, switch.job))) or "the fleet"
        author = display.author(switch.identity, switch.actor)
        since = display.wall(switch.set_wall_ms)
        rows.append((switch.switch_id, mode, scope, author, switch.reason, since, switch.suppressed))
    target.print_table(("switch", "mode", "scope", "by", "why", "since", "skipped"), rows, extra=("skipped",))
    _print_rest(now.switches_total, f": tenure switch ls{flags}")


def _print_tenants(target: Target, now: overview_pb2.GetOverviewResponse) -> None:
    peak = "peak"
    if now.teams:  # the API's name for the tenants' summaries
        hour_and_minute = display.wall(now.teams[0].since_wall_ms)[11:16]
        peak = f"peak since {hour_and_minute}"
    headings = ("tenant", "jobs", "need attention", "agents", peak, "lost", "free slots", "runs")
    teams = (
        (t.tenant, t.jobs, t.troubled, t.agents, t.agents_most, t.agents_lost, t.free_slots, t.runs) for t in now.teams
    )
    target.print_table(headings, teams)


def _print_lost_agents(now: overview_pb2.GetOverviewResponse) -> None:
    for agent in now.lost[:LOST_MAX]:
        how = "it or its sidecar stopped responding" if agent.silent else "its connection broke"
        via_node = f" with {agent.node_id}" if agent.node_id else ""
        name = display.one_line(f"{agent.tenant}/{agent.agent or '?'} on {agent.host or '?'}")
        output.line(f"lost      {name}{via_node} at {display.wall(agent.wall_ms)}: {how}")


def _print_rest(total: int, hint: str = "", shown: int = ROWS_MAX) -> None:
    """Print "and N more" under a list that shows only ``shown`` of ``total`` items."""
    if total > shown:
        output.line(f"and {total - shown} more{hint}")


def _recent_rows(now: overview_pb2.GetOverviewResponse) -> list[tuple[str, ...]]:
    """Return table rows for recent audited changes and cluster events, newest first."""
    rows = []
    for change in now.changes:
        objects = _describe_objects(change)
        author = display.author(change.identity, change.actor)
        rows.append((change.wall_ms, author, f"{change.call} {objects}", change.reason or "-"))
    rows += [(note.wall_ms, "-", note.text, "-") for note in now.notes]
    newest = sorted(rows, reverse=True)[:RECENT_MAX]
    return [(_format_to_seconds(wall_ms), *cells) for wall_ms, *cells in newest]


def _describe_objects(change: audit_pb2.Change) -> str:
    if change.call == "ResolveRecord":  # The keys of records are long, and mean nothing to a reader.
        return f"{display.pluralize(len(change.objects), 'call')} of {change.tenant}"
    names = ", ".join(change.objects[:OBJECTS_MAX])
    shown = "/".join(filter(None, (change.tenant, names)))
    omitted = len(change.objects) - OBJECTS_MAX
    return f"{shown} and {omitted} more" if omitted > 0 else shown


def _format_to_seconds(wall_ms: int) -> str:
    return display.wall(wall_ms)[: len("YYYY-MM-DD hh:mm:ss")]


def _node_row(node: overview_pb2.NodeSummary, median_ms: int) -> tuple[str, ...]:
    if not node.connected:
        return (node.node_id, "PARTITIONED OR DOWN", node.release or "-", "-", "-", "-", "-", "-")
    role = "leader" if node.leader else "follower"
    state = f"NOT READY: {node.not_ready_reason}" if node.not_ready_reason else role
    clock = f"{node.clock_offset_ms - median_ms:+} ms" if node.HasField("clock_offset_ms") else "-"
    sizes = (f"{size // 10**6:,} MB" for size in (node.disk_free_bytes, node.memory_bytes))
    started = _format_to_seconds(node.started_wall_ms)
    return (node.node_id, state, node.release, clock, f"{node.write_ms} ms", *sizes, started)
