"""Checks what a scenario expects of the cluster while one fault lasts.

=================  =====================================================================================================
``same-leader``    No node starts a Raft term.
``new-leader``     The fault hits the Raft leader, and another node leads when it ends.
``sessions-kept``  No session expires or is replaced, and no replica stops or starts leading.
``runs-finish``    At least half of the occurrences that are due or triggered during the fault succeed before it ends.
``rejoins``        When the fault ends, its targets are ready, may vote, and have applied the writes of its first half.
=================  =====================================================================================================

Each check returns what happened instead, or "". A history without the evidence fails the check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from chaos.checking.measures import targets
from chaos.history import Expectation, Fault, History
from chaos.verdict import Finding

# A loss may show only after its fault has ended. The agents run for longer than this after the last fault.
AFTERMATH_US = 1_500_000


def check_expectations(history: History) -> Iterator[Finding]:
    for fault in history.faults:
        during = range(fault.from_us, fault.until_us or history.end_us)
        for expectation in fault.expect:
            if instead := _CHECKS[expectation](history, fault, during):
                text = f"{fault.about}: expected {expectation}, but {instead}"
                yield Finding(kind="unexpected", count="slow", subject="cluster", at_us=fault.from_us, text=text)


def _add_aftermath(history: History, during: range) -> range:
    later_us = [each.from_us for each in history.faults if each.from_us >= during.stop]
    return range(during.start, min([during.stop + AFTERMATH_US, *later_us]))


def _check_same_leader(history: History, fault: Fault, during: range) -> str:
    watched = _add_aftermath(history, during)
    before = max((each.term for each in history.samples if each.at_us < watched.start), default=0)
    samples = [each for each in history.samples if each.at_us in watched]
    if not any(each.role == "leader" for each in samples):
        return "no node led"
    after = max(each.term for each in samples)
    return f"the Raft term rose from {before} to {after}" if after > before else ""


def _check_new_leader(history: History, fault: Fault, during: range) -> str:
    if not fault.hit_leader:
        return "the fault did not hit the leader"
    last = {each.node: each for each in history.samples if each.at_us in during and each.up}
    if any(each.role == "leader" and node not in targets(fault) for node, each in last.items()):
        return ""
    return "no other node led at its end"


def _check_sessions(history: History, fault: Fault, during: range) -> str:
    watched = _add_aftermath(history, during)
    if not any(each.at_us >= during.stop for each in history.events):
        return "the cluster's events end before the fault does"
    events = [each for each in history.events if each.at_us in watched]
    # A client that gives up its session opens another. The suite's own visits open one and close it again.
    opened, closed, expired = (
        {each.session for each in events if each.kind == f"session {what}"} for what in ("opened", "closed", "expired")
    )
    counts = {
        "sessions ended": len(expired | (closed - opened)),
        "sessions were replaced": len(opened - closed),
        "replicas stopped leading": sum((each.until_us or -1) in watched for each in history.leaderships),
        "replicas started leading": sum(each.from_us in watched for each in history.leaderships),
    }
    return ", ".join(f"{count} {what}" for what, count in counts.items() if count)


def _check_runs(history: History, fault: Fault, during: range) -> str:
    events = [each for each in history.events if each.at_us in during]
    due = {(f"job/{each.job}", each.due_ms) for each in history.due_times if each.expected_us in during}
    due |= {(each.subject, each.due_ms) for each in events if each.kind == "occurrence created"}
    ended = [each for each in events if each.kind == "occurrence ended" and each.why.startswith("succeeded")]
    succeeded = due & {(each.subject, each.due_ms) for each in ended}
    if succeeded and 2 * len(succeeded) >= len(due):
        return ""
    return f"{len(succeeded)} of {len(due)} occurrences succeeded"


def _check_rejoins(history: History, fault: Fault, during: range) -> str:
    halfway_us = (during.start + during.stop) // 2
    wanted = max((each.applied for each in history.samples if each.at_us <= halfway_us), default=0)
    last = {each.node: each for each in history.samples if halfway_us < each.at_us < during.stop and each.up}
    for node in sorted(targets(fault)):
        if node not in last:
            return f"{node} did not respond"
        if last[node].applied < wanted:
            return f"{node} had applied only {last[node].applied} of {wanted} entries"
        if not last[node].voter:
            return f"{node} had no vote"
        if not last[node].ready:
            return f"{node} was not ready"
    return ""


_CHECKS: Mapping[Expectation, Callable[[History, Fault, range], str]] = {
    "same-leader": _check_same_leader,
    "new-leader": _check_new_leader,
    "sessions-kept": _check_sessions,
    "runs-finish": _check_runs,
    "rejoins": _check_rejoins,
}
