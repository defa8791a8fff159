"""Measures outages, availability and latency in a history."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

from chaos.history import ELECTED, GIVEN_UP, SEEN, Fault, History, Operation
from chaos.verdict import Outage, Percentiles, Service

CHANGES = ("acquire", "release", "begin", "complete", "fail", "set", "clear")
# Reason codes that mean the cluster was unavailable. An error without a reason code means there was no connection.
UNSERVED = (
    "CLIENT_TIMEOUT", "DEADLINE", "DRAINING", "EXPIRED_REQUEST", "JOB_BEHIND", "NO_LEADER", "NO_SIDECAR", "OVERLOADED",
    "READ_NOT_CONFIRMED", "STOPPING", "STREAM_ENDED",
)  # fmt: skip


def targets(fault: Fault) -> list[str]:
    return [name.strip() for name in fault.target.split(",")]


def outages(history: History) -> tuple[Outage, ...]:
    """Return, for each fault, how long writes were unavailable and how long a lost lease or job had no holder."""
    changes = [each for each in history.operations if each.action in CHANGES and each.outcome == "done"]
    starts_us = [each.start_us for each in changes]
    # first_us[i] is the earliest response time among write i and all later writes. The list is built in reverse.
    first_us: list[int | None] = [None]
    for each in reversed(changes):
        known = first_us[-1]
        first_us.append(each.end_us if known is None or (each.end_us or known) < known else known)
    first_us.reverse()
    found = []
    for fault in history.faults:
        answer_us = first_us[bisect_left(starts_us, fault.from_us)]
        stopped = answer_us is not None and (fault.hit_leader or _hits_majority(fault, history.header.nodes))
        leaderless_us = (answer_us or 0) - fault.from_us if stopped else None
        over_us = fault.from_us + (leaderless_us or 0)
        found.append(
            Outage(
                fault=fault.number,
                kind=fault.kind,
                leaderless_us=leaderless_us,
                holderless_us=_holderless_us(fault, history) if fault.hit_holder else None,
                alone=_others_were_ready(fault, history) and not _overlaps_other_fault(fault, over_us, history.faults),
            )
        )
    return tuple(found)


def _others_were_ready(fault: Fault, history: History) -> bool:
    """Return whether all nodes that the fault did not target were ready when the fault started.

    For example, a node is not ready while it restarts after an earlier fault.
    """
    # An observed (not injected) fault is noticed late, when the other nodes may already have lost their leader. Their
    # readiness at that time proves nothing, so skip the check. If another node was really down, the history has a
    # separate fault for that node.
    if fault.kind in SEEN:
        return True
    before = history.samples[: bisect_left(history.samples, fault.from_us, key=lambda each: each.at_us)]
    latest = {each.node: each.ready for each in before}
    return all(ready for node, ready in latest.items() if node not in targets(fault))


def _overlaps_other_fault(fault: Fault, over_us: int, faults: Iterable[Fault]) -> bool:
    """Return whether another fault was active at any time between the start of this fault and ``over_us``."""
    started = (other for other in faults if other is not fault and other.from_us <= over_us)
    return any(other.until_us is None or other.until_us > fault.from_us for other in started)


def _hits_majority(fault: Fault, nodes: Sequence[str]) -> bool:
    return 2 * len(set(targets(fault)) & set(nodes)) > len(nodes)


def _holderless_us(fault: Fault, history: History) -> int | None:
    """Return the time from the fault until a new holder had the lease or worked on the job, or None if none did."""
    name = fault.hit_holder.removeprefix("job/")
    taken = [(each.from_us, each.token) for each in history.beliefs if each.subject == fault.hit_holder]
    taken += [(each.at_us, each.token) for each in history.effects if each.job == name]
    if fault.hit_holder == f"lease/{ELECTED}":
        taken += [(each.from_us, each.token) for each in history.leaderships]
    lost = max((token for at_us, token in taken if at_us <= fault.from_us), default=0)
    next_us = min((at_us for at_us, token in taken if at_us > fault.from_us and token > lost), default=None)
    return None if next_us is None else next_us - fault.from_us


def service(history: History) -> Service:
    leaders: dict[int, set[str]] = defaultdict(set)
    for sample in history.samples:
        if sample.role == "leader":
            leaders[sample.term].add(sample.node)
    waited = [each for each in history.operations if each.end_us is not None and not _is_client_side(each)]
    return Service(
        asked=len(waited),
        answered=sum(map(was_answered, waited)),
        standstill_us=standstill(history.operations)[1],
        leaders=sum(map(len, leaders.values())),
        in_one_term=max(map(len, leaders.values()), default=0),
    )


def _is_client_side(operation: Operation) -> bool:
    """Return whether the operation ended without the cluster: the client stopped waiting, or its library answered."""
    return operation.error == GIVEN_UP or operation.state == "held_here"


def was_answered(operation: Operation) -> bool:
    """Return whether the cluster gave a definite response, as opposed to being unavailable."""
    reason = operation.error or operation.state or "REFUSED"
    refused = operation.outcome == "refused" and reason not in UNSERVED and " " not in reason
    return operation.outcome == "done" or (refused and not _is_client_side(operation))


def standstill(operations: Sequence[Operation]) -> tuple[int, int]:
    """Return the start and duration of the longest period in which writes were pending and none was answered."""
    changes = [each for each in operations if each.action in CHANGES and not each.wait_ms]
    starts_us = sorted(each.start_us for each in changes)
    ends_us = sorted(each.end_us for each in changes if each.end_us is not None and was_answered(each))
    last_us = max((each.end_us or 0 for each in changes), default=0)
    longest = (0, 0)
    for before_us, after_us in pairwise([-1, *ends_us, last_us]):
        first = bisect_right(starts_us, before_us)
        if first < len(starts_us) and after_us - starts_us[first] > longest[1]:
            longest = (starts_us[first], after_us - starts_us[first])
    return longest


def latencies(operations: Iterable[Operation]) -> dict[str, Percentiles]:
    """Return latency percentiles by action, measured from each operation's intended start.

    Operations with an unknown outcome, and acquires that were willing to queue, are excluded.
    """
    times: dict[str, list[int]] = defaultdict(list)
    for each in operations:
        if each.end_us is not None and each.outcome != "unknown" and not each.wait_ms:
            times[each.action].append(each.end_us - each.intended_us)
    return {action: percentiles(times[action]) for action in sorted(times)}


def percentiles(times_us: Iterable[int]) -> Percentiles:
    """Return the percentiles of one or more durations, without interpolating between them."""
    ordered = sorted(times_us)
    count = len(ordered)
    return Percentiles(
        count=count,
        p50_us=ordered[(count - 1) // 2],
        p99_us=ordered[-(-count * 99 // 100) - 1],
        worst_us=ordered[-1],
    )
