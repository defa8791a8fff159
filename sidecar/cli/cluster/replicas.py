"""The elections and the replicas that need attention, as ``tenure status -o wide`` prints them."""

from __future__ import annotations

from collections.abc import Iterable

from sidecar.cli.elections import describe_problem, evidence, format_problem
from sidecar.cli.terminal import output
from sidecar.cli.terminal.lease_helpers import format_command, format_replica
from sidecar.cli.terminal.output import INDENT
from sidecar.cli.terminal.stubs import election_pb2, lease_pb2, overview_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display


def print_sickness(target: Target, now: overview_pb2.GetOverviewResponse, limit: int | None = None) -> None:
    """Print an entry for each troubled election and each sick replica, up to ``limit`` of either."""
    totals = {each.kind: each.count for each in now.attention}
    elections = now.troubled_elections[:limit]
    for lease in elections:
        _print_election(target, lease)
    _print_rest(totals.get(overview_pb2.ATTENTION_KIND_ELECTIONS, 0) - len(elections), "other election")
    replicas = now.sick_replicas[:limit]
    for sick in replicas:
        _print_replica(target, sick)
    _print_rest(totals.get(overview_pb2.ATTENTION_KIND_REPLICAS, 0) - len(replicas), "other replica")


def _print_election(target: Target, lease: lease_pb2.Lease) -> None:
    spec = lease.election.spec
    facts = list(describe_problem(target, lease))
    if facts[-1][0] == "action":  # No command repairs this problem, so offer the history of terms.
        facts.append(("next", format_command(target, "get", lease.tenant, lease.name)))
    if spec.runbook_url:
        facts.append(("runbook", display.one_line(spec.runbook_url)))
    owner = f"owner {spec.owner}" if spec.owner else "no owner"
    headline = f"election {lease.tenant}/{lease.name}, {owner}"
    _print_entry(format_problem(lease), headline, lease.election.problem_since_wall_ms, facts)


def _print_replica(target: Target, sick: election_pb2.SickReplica) -> None:
    state = "dying" if sick.died else "stuck" if sick.HasField("stall") else "failing"
    facts = [
        ("cause", display.one_line(sick.explanation)),
        *evidence("detail", sick.stall.detail),
        *evidence("error", sick.error),
        ("action", advise_on_replica(sick)),
        ("next", _investigation_command(target, sick)),
    ]
    headline = f"replica {format_replica(sick.replica)} of {sick.tenant}"
    _print_entry(state, headline, sick.since_wall_ms, facts)


def advise_on_replica(sick: election_pb2.SickReplica) -> str:
    if sick.HasField("stall"):
        return "restart that process, which may need SIGKILL"
    if sick.died:
        return "look for crashes or out-of-memory kills in that host's logs"
    return "fix the error's cause, or stop that process"


def _investigation_command(target: Target, sick: election_pb2.SickReplica) -> str:
    if sick.stall.lease:
        return format_command(target, "get", sick.tenant, sick.stall.lease)
    if job := sick.job or sick.stall.job:
        return f"tenure explain {display.pasteable(f'{sick.tenant}/{job}')}{target.connection_flags}"
    return f"tenure runs{target.tenant_flag(sick.tenant)}{target.connection_flags}"


def _print_entry(state: str, headline: str, since_wall_ms: int, facts: Iterable[tuple[str, str]]) -> None:
    output.lines(["", f"{state.upper():<{INDENT}}{display.one_line(headline)}; began {display.wall(since_wall_ms)}"])
    output.lines(f"{' ' * INDENT}{label:<8}{text}" for label, text in facts)


def _print_rest(count: int, noun: str) -> None:
    if count > 0:
        print(f"\nand {display.pluralize(count, noun)}")
