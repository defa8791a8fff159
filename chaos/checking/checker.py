"""Runs all checks and measurements on a history and combines them into a verdict."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from chaos.checking import election, expectations, family, grants, guarantees, measures, nodes, poller, sickness, tries
from chaos.checking.models import LeaseModel, RecordModel, SwitchModel, answered_calls, last_signs_of_life
from chaos.checking.search import EFFORT_MAX, Call, Model, Stuck, TooHard, is_read, order
from chaos.formatting import format_operation
from chaos.history import Belief, History, Operation
from chaos.verdict import Count, Finding, Verdict

# When an operation cannot be linearized, the search drops that operation and continues. This is the maximum number of
# such failures per subject (a lease, record or switch).
FAILURES_MAX = 20
# For each write action: the kind of finding to report if such a write cannot be linearized, and the category (such as
# "twice") under which the report counts that finding.
CHANGES: Mapping[str, tuple[str, Count]] = {
    "acquire": ("granted-while-held", "twice"),
    "begin": ("begun-twice", "twice"),
    "complete": ("late-completion", "twice"),
    "fail": ("late-completion", "other"),
}


class LinearizabilityResult(NamedTuple):
    """The result of a linearizability check.

    It holds the findings, and the subjects (leases, records or switches) that the check could neither pass nor fail,
    each with a reason.
    """

    findings: list[Finding]
    undecided: list[str]


def check_history(history: History) -> Verdict:
    """Run all checks on a history and return the verdict."""
    operations = guarantees.by_subject(history.operations)
    beliefs: dict[str, list[Belief]] = {}
    for belief in history.beliefs:
        beliefs.setdefault(belief.subject, []).append(belief)
    findings: list[Finding] = []
    for subject, mine in operations.items():
        kind = subject.partition("/")[0]
        if kind == "lease":
            findings += guarantees.check_tokens(subject, mine)
            findings += guarantees.check_staleness(subject, mine, beliefs.get(subject, []))
        elif kind == "record":
            findings += guarantees.check_records(subject, mine)
    for subject, held in beliefs.items():
        findings += guarantees.check_single_holder(subject, operations.get(subject, []), held)
    findings += grants.check_grants(operations, beliefs, history.events)
    findings += guarantees.check_due_times(history)
    findings += election.check_election(history)
    findings += family.check_family(history)
    findings += poller.check_poller(history)
    findings += sickness.check_sick_replicas(history)
    findings += tries.check_tries(history)
    findings += expectations.check_expectations(history)
    findings += nodes.check_nodes(history)
    if failure := history.header.failed_check:
        findings.append(Finding(kind="own-check", count="other", subject="agents", at_us=history.end_us, text=failure))
    orders = linearizability(history.operations, history.beliefs)
    plain = {(finding.subject, each) for finding in findings for each in finding.operations}
    findings += [each for each in orders.findings if (each.subject, each.operations[0]) not in plain]
    return Verdict(
        findings=tuple(sorted(findings, key=lambda finding: finding.at_us)),
        undecided=(*orders.undecided, *election.find_untested(history), *poller.find_untested(history)),
        looked_at=count_checked(history),
        outages=measures.outages(history),
        latencies=measures.latencies(history.operations),
        service=measures.service(history),
        election=election.measure_election(history),
        overload=nodes.describe_overload(history),
    )


def count_checked(history: History) -> dict[str, int]:
    subjects = {each.subject for each in history.operations}
    counts = {
        "operations": len(history.operations),
        "leases": sum(subject.startswith("lease/") for subject in subjects),
        "records": sum(subject.startswith("record/") for subject in subjects),
        "switches": sum(subject.startswith("switch/") for subject in subjects),
        "times as a holder": len(history.beliefs),
        "writes to the fenced store": len(history.store_writes),
        "terms in the family": len(history.member_terms),
        "messages of the poller": poller.count_messages(history),
        "occurrences beside a sick worker": sum(each.triggered for each in history.sick_workers),
        "tries of delayed requests": sum(len(each.tries) for each in history.tried_requests),
        "due times": len(history.due_times),
        "effects": len(history.effects),
        "states of nodes": len(history.samples),
        "faults": len(history.faults),
        "events of the cluster": len(history.events),
    }
    return {what: count for what, count in counts.items() if count}


def linearizability(
    operations: Sequence[Operation], beliefs: Iterable[Belief] = (), effort_max: int = EFFORT_MAX
) -> LinearizabilityResult:
    """Check that the operations on each subject (a lease, record or switch) are linearizable.

    ``beliefs`` are the periods in which a client relied on holding a lease. The lease cannot have expired during such a
    period. A lease without such a period may have expired at any time. ``effort_max`` limits the
    search for each subject.
    """
    beliefs = list(beliefs)
    alive_us = last_signs_of_life(operations, beliefs)
    held: dict[str, list[Belief]] = {}
    for belief in beliefs:
        held.setdefault(belief.subject, []).append(belief)
    granted = {each.token for each in operations if each.action == "acquire" and each.outcome == "done"}
    orders = LinearizabilityResult([], [])
    for subject, mine in guarantees.by_subject(operations).items():
        model: Model[Any]
        match subject.partition("/")[0]:
            case "lease":
                model = LeaseModel(mine, held.get(subject, ()), granted)
            case "record":
                model = RecordModel(mine, alive_us)
            case "switch":
                model = SwitchModel(mine)
            case _:
                continue
        _check_subject(subject, model, answered_calls(mine), effort_max, orders)
    return orders


def _check_subject(
    subject: str, model: Model[Any], calls: list[Call], effort_max: int, orders: LinearizabilityResult
) -> None:
    failures: list[Stuck] = []
    while len(failures) < FAILURES_MAX:
        found = order(model, calls, effort_max)
        if isinstance(found, TooHard):
            orders.undecided.append(f"{subject}: {found.text}")
            break
        if found is None:
            break
        failures.append(found)
        if not is_read(found.operation):
            break
        calls = [call for call in calls if call.operation is not found.operation]
    if failures:
        orders.findings.append(_finding(subject, model, failures, calls))


def _finding(subject: str, model: Model[Any], failures: Sequence[Stuck], fitting: Sequence[Call]) -> Finding:
    """Build the finding for operations that cannot be linearized.

    An impossible write is classified by its action. An impossible read is classified as follows:

    * ``unexplained`` if it shows a token, attempt or id that no request can have produced;
    * ``stale-read`` if correct responses follow it;
    * ``lost-write`` otherwise.
    """
    changed = not is_read(failures[-1].operation)
    wrong, beside, possible = failures[-1 if changed else 0]
    number = model.number(wrong) or 0
    known = (model.number(call.operation) or 0 for call in fitting if call.start_us <= (wrong.end_us or 0))
    last_us = failures[-1].operation.end_us or 0
    kind: str
    count: Count
    if changed:
        kind, count = CHANGES.get(wrong.action, ("contradiction", "other"))
    elif number > max(known, default=0):
        kind = "unexplained"
        count = "other"
    elif len(failures) < FAILURES_MAX and any(call.start_us > last_us for call in fitting):
        kind = "stale-read"
        count = "other"
    else:
        kind = "lost-write"
        count = "never"
    states = " or ".join(dict.fromkeys(model.describe(state) for state in possible))
    response = format_operation(wrong)
    text = f"{wrong.client} received: {response}. This is impossible: by the other responses, {subject} {states}"
    if len(failures) > 1:
        text += f" ({len(failures)} responses are inconsistent)"
    return Finding(
        kind=kind,
        count=count,
        subject=subject,
        at_us=wrong.end_us or wrong.start_us,
        text=text,
        operations=guarantees.keys(wrong, *(each.operation for each in failures), *beside),
    )
