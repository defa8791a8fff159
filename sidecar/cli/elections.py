"""Describe an election's problem, with the action that it needs, and the history of its terms."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from sidecar.cli.terminal import output
from sidecar.cli.terminal.lease_helpers import format_command, format_replica
from sidecar.cli.terminal.stubs import election_pb2, lease_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.frozen import older_sidecars
from sidecar.text.redacted import HIDDEN

# Every other end of a term is shown by its name.
_ENDS = {"unspecified": "still leads", "stalled": "missed its heartbeat", "operator": "released by an operator"}
_FAILURES = ("failed", "stalled", "not started", "session expired")


def format_problem(lease: lease_pb2.Lease) -> str:
    """Return ``no leader``, ``stalled`` or ``failing``, or "" if the lease has no problem."""
    return display.enum(lease.election, "problem") if lease.election.problem else ""


def evidence(label: str, text: str) -> Iterator[tuple[str, str]]:
    """Yield a (label, text) pair for an agent's own text, unless it is empty or hidden from this caller."""
    if text not in ("", HIDDEN):
        yield label, display.one_line(text)


def describe_problem(target: Target, lease: lease_pb2.Lease) -> Iterator[tuple[str, str]]:
    """Yield (label, text) pairs: the cause, its evidence, what to do, and the command for that if there is one."""
    election = lease.election
    # The sidecar's own advice lacks the connection flags, so the command below replaces it.
    yield "cause", display.one_line(older_sidecars.election_cause(election))
    if election.failed_terms and not election.HasField("stall"):
        for failed in _list_failed_terms(election)[:1]:
            yield "failed", display.one_line(format_replica(failed.replica))
            yield from evidence("error", failed.error)
    if election.problem == election_pb2.ELECTION_PROBLEM_STALLED:
        yield from evidence("detail", election.stall.detail)
        pid = "".join(f" (pid {holder.pid})" for holder in lease.holders if holder.pid)
        restart = f"restart that process{pid}, which may need SIGKILL"
        if lease.holders and lease.waiter_count and not lease.switch_id:
            yield "action", f"{restart}. Or release its lease: only fencing then stops its writes"
            options = f" --token {lease.holders[0].token} --reason 'the leader is stalled'"
            yield "release", format_command(target, "release", lease.tenant, lease.name, options)
        else:
            yield "action", f"{restart}. No standby can take over now"
    elif election.problem == election_pb2.ELECTION_PROBLEM_FAILING and lease.holders:
        yield "action", "see whether the current term lasts. If it fails too, fix the cause or roll back the agents"
    elif election.problem == election_pb2.ELECTION_PROBLEM_FAILING:
        yield "action", "fix the cause, or roll back the agents. They keep trying"
    elif lease.holder_count or lease.waiter_count or lease.delayed_until_ms:
        yield "action", "restart the replicas that hold the lease or wait for it"
    else:
        loss = ", which deletes its checkpoint" if election.HasField("checkpoint_bytes") else ""
        yield "action", f"start a replica, or retire the election if it is no longer needed{loss}"
        yield "retire", format_command(target, "retire", lease.tenant, lease.name, " --reason 'no longer needed'")


def print_election(target: Target, lease: lease_pb2.Lease) -> None:
    election = lease.election
    facts = [("owner", display.one_line(election.spec.owner) or "none, so its problems raise no alert")]
    if election.spec.runbook_url:
        facts.append(("runbook", display.one_line(election.spec.runbook_url)))
    if election.problem:
        facts.append(("PROBLEM", f"{format_problem(lease)} since {display.wall(election.problem_since_wall_ms)}"))
        facts += describe_problem(target, lease)
    if failures := _list_failed_terms(election):
        ended = sum(bool(term.end) for term in election.terms)
        counts = ", ".join(f"{count} {end}" for end, count in Counter(map(_format_end, failures)).most_common())
        facts.append(
            ("failures", f"{len(failures)} of the last {display.pluralize(ended, 'finished term')} ({counts})")
        )
    if election.HasField("checkpoint_bytes"):
        facts.append(("stored", f"a checkpoint of {display.pluralize(election.checkpoint_bytes, 'byte')}"))
    if election.forgotten_wall_ms:
        facts.append(("kept", f"until {display.wall(election.forgotten_wall_ms)}, unless a replica campaigns"))
    output.lines(f"{label:<9}{text}" for label, text in facts)
    if election.terms:
        print()
        headings = ("term started", "token", "leader", "lasted", "end")
        target.print_table(headings, map(_term_row, election.terms), extra=("token",))


def _list_failed_terms(election: election_pb2.Election) -> list[election_pb2.Term]:
    return [term for term in election.terms if display.enum(term, "end") in _FAILURES]


def _format_end(term: election_pb2.Term) -> str:
    name = display.enum(term, "end")
    return _ENDS.get(name, name)


def _term_row(term: election_pb2.Term) -> tuple[object, ...]:
    end = _format_end(term) + ("" if term.error in ("", HIDDEN) else f": {term.error}")
    lasted = rounded_duration(term.duration_ms)
    return display.wall(term.started_wall_ms), term.token, format_replica(term.replica), lasted, end
