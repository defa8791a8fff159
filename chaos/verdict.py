"""The result of checking a history: findings, their counts, and measurements.

Findings are counted by the three questions that matter to users: what happened *twice*, what happened *never*, and what
happened *partially*? Any other violation, such as a wrong response or a leak, counts as ``other``. A missed
time limit counts as ``slow``, because it shows no loss. Both also fail the run.
"""

from __future__ import annotations

from typing import Literal

import msgspec

Count = Literal["twice", "never", "partially", "other", "slow"]


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A violated guarantee, with the details that are needed to investigate it."""

    kind: str  # a short name, such as "two-holders" or "lost-write"
    count: Count
    subject: str
    at_us: int
    text: str  # an explanation that needs no knowledge of Raft
    operations: tuple[tuple[str, int], ...] = ()  # (client, number) of the operations that show the violation


class Outage(msgspec.Struct, frozen=True, kw_only=True):
    """The downtime that one fault caused.

    A duration is None if the fault could not cause that kind of downtime, or if the run ended before the recovery.
    """

    fault: int  # ``Fault.number``
    kind: str
    leaderless_us: int | None = None  # time from the fault to the first successful write that started after it
    holderless_us: int | None = None  # time from the loss of a holder until there was a new holder
    alone: bool = True  # False if another fault overlapped, so that the durations cannot be attributed to this fault


class Failover(msgspec.Struct, frozen=True, kw_only=True):
    """The consequences of one fault for an election among replicas."""

    kind: str
    hit_raft_leader: bool
    overlaps: int  # how often a leader function started while another was running or frozen
    leaderless_us: int  # the longest pause between two writes that the store accepted
    rejected: int  # the number of writes that the store rejected


class Election(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of an election among ``@agent.leader`` replicas."""

    ttl_ms: int
    leaders: int
    sync_leaders: int
    writes: int
    stale_accepted: int
    failovers: tuple[Failover, ...]


class Service(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's availability.

    The safety checks alone are not enough, because a cluster that never responds would pass all of them.
    """

    asked: int = 0  # number of requests for which the client waited for a response
    answered: int = 0
    standstill_us: int = 0  # the longest time in which writes were pending and none was committed
    leaders: int = 0  # number of times that a node became leader
    in_one_term: int = 0  # the highest number of leaders in a single term


class Percentiles(msgspec.Struct, frozen=True, kw_only=True):
    """Percentiles of a set of durations, in microseconds."""

    count: int
    p50_us: int
    p99_us: int
    worst_us: int


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking one history."""

    findings: tuple[Finding, ...] = ()
    # leases, records or switches that the checker could neither pass nor fail, each with the reason
    undecided: tuple[str, ...] = ()
    looked_at: dict[str, int] = {}  # number of checked items by kind, to expose runs that checked nothing
    outages: tuple[Outage, ...] = ()
    latencies: dict[str, Percentiles] = {}  # by action, measured from the scheduled start time
    service: Service = Service()
    election: Election | None = None
    overload: str = ""  # a sentence with the evidence, if the test machine was overloaded

    def count(self, what: Count) -> int:
        return sum(1 for finding in self.findings if finding.count == what)

    @property
    def clean(self) -> bool:
        return not self.findings
