"""Describe an election's problem, with the action that it needs, and the history of its terms."""

from __future__ import annotations

from collections import Counter

from sidecar.cli.cluster.problems import list_details
from sidecar.cli.terminal import output
from sidecar.cli.terminal.stubs import election_pb2, lease_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.elections import describe_spread
from sidecar.text.redacted import HIDDEN
from sidecar.text.replicas import format_replica

# Every other end of a term is shown by its name.
_ENDS = {
    "unspecified": "still leads",
    "stalled": "missed its heartbeat",
    "operator": "released by an operator",
    "session expired": "session not renewed",  # A leader also steps down shortly before the expiry.
}


def format_problem(lease: lease_pb2.Lease) -> str:
    """Return ``no leader``, ``stalled`` or ``failing``, or "" if the lease has no problem."""
    return display.enum(lease.election, "problem") if lease.election.problem else ""


def print_election(target: Target, lease: lease_pb2.Lease) -> None:
    from sidecar.story.problems.replicas import describe_election, list_failed_terms  # It loads protobuf.

    election = lease.election
    owner = election.spec.owner or "none, so its problems raise no alert"
    facts = [("owner", owner), ("runbook", election.spec.runbook_url)]
    if election.HasField("family"):
        facts.append(("family", describe_spread(election.family)))
    if election.problem:
        facts.append(("PROBLEM", f"{format_problem(lease)} since {display.wall(election.problem_since_wall_ms)}"))
        facts += list_details(describe_election(lease, target.shell), without="next")
    if failures := list_failed_terms(election):
        ended = sum(bool(term.end) for term in election.terms)
        counts = ", ".join(f"{count} {end}" for end, count in Counter(map(_format_end, failures)).most_common())
        facts.append(
            ("failures", f"{len(failures)} of the last {display.pluralize(ended, 'finished term')} ({counts})")
        )
    if election.HasField("checkpoint_bytes"):
        facts.append(("stored", f"a checkpoint of {display.pluralize(election.checkpoint_bytes, 'byte')}"))
    if election.forgotten_wall_ms:
        facts.append(("kept", f"until {display.wall(election.forgotten_wall_ms)}, unless a replica campaigns"))
    output.lines(f"{label:<9}{display.one_line(text)}" for label, text in facts if text)
    if election.terms:
        print()
        headings = ("term started", "token", "leader", "lasted", "end")
        target.print_table(headings, map(_term_row, election.terms), extra=("token",))


def _format_end(term: election_pb2.Term) -> str:
    name = display.enum(term, "end")
    return _ENDS.get(name, name)


def _term_row(term: election_pb2.Term) -> tuple[object, ...]:
    end = _format_end(term) + ("" if term.error in ("", HIDDEN) else f": {term.error}")
    lasted = rounded_duration(term.duration_ms)
    return display.wall(term.started_wall_ms), term.token, format_replica(term.replica), lasted, end
