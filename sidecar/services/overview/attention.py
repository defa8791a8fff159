"""Totals everything that needs a person. ``tenure status`` and the dashboard only render this list."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from tenure.v1 import election_pb2
from tenure.v1 import overview_pb2 as pb

from sidecar.core.coordination.election_index import Troubles
from sidecar.core.kernel.ordering import Key
from sidecar.services.diagnoses.health import JobHealth
from sidecar.services.overview.groups import Group
from sidecar.story.problems.nodes import is_unavailable
from sidecar.text.display import pluralize

NAMES_MAX = 20


def list_attention(
    problems: Iterable[JobHealth],
    held: int,
    nodes: Sequence[pb.NodeSummary],
    used_up: Iterable[tuple[str, str]],
    approvals: int,
    sick: Sequence[election_pb2.SickReplica],
    elections: Mapping[Key, Troubles],
    keys_in_doubt: int,
) -> list[pb.Attention]:
    """Return a total for each kind of trouble that exists, such as "3 occurrences failed".

    ``held`` is the number of held occurrences. A sum over ``problems`` could count the same occurrence twice.
    """
    occurrences = Counter[int]()
    blocked = 0
    exhausted = set(used_up)
    for problem in problems:
        occurrences[problem.cause] += problem.occurrences
        if not problem.occurrences:  # Nothing is held, failed or missed, so the job is blocked or late.
            blocked += 1
        if problem.shortage is not None:
            exhausted.add(problem.shortage.budget.key)
    budget_names = [f"{tenant}/{name}" if tenant else name for tenant, name in heapq.nsmallest(NAMES_MAX, exhausted)]
    down = [node.node_id for node in nodes if is_unavailable(node)]
    replicas = {each.replica.session_id for each in sick}
    election_names = [f"{tenant}/{name}" for tenant, name in elections]
    troubled = sum(len(rows) for each in elections.values() for rows in each.values())
    totals = (
        _total(pb.ATTENTION_KIND_NODES, len(down), "node", "unavailable", down),
        _total(pb.ATTENTION_KIND_ELECTIONS, troubled, "election", "without a stable leader", election_names),
        _total(pb.ATTENTION_KIND_HELD, held, "occurrence", "held for review"),
        _total(pb.ATTENTION_KIND_KEYS, keys_in_doubt, "key", "in doubt"),
        _total(pb.ATTENTION_KIND_FAILED, occurrences[pb.JOB_CAUSE_FAILED], "occurrence", "failed"),
        _total(pb.ATTENTION_KIND_MISSED, occurrences[pb.JOB_CAUSE_MISSED], "occurrence", "missed"),
        _total(pb.ATTENTION_KIND_BUDGETS, len(exhausted), "budget", "exhausted", budget_names),
        _total(pb.ATTENTION_KIND_BLOCKED, blocked, "job", "blocked or late"),
        _total(pb.ATTENTION_KIND_REPLICAS, len(replicas), "replica", "failing or stuck"),
        _total(pb.ATTENTION_KIND_APPROVALS, approvals, "approval", "pending"),
    )
    return [each for each in totals if each.count]


def count_problems(attention: Iterable[pb.Attention], groups: Sequence[Group], others: int) -> int:
    """Return the number of entries that ``tenure status`` and the dashboard would show if their lists had no caps.

    ``others`` is the number of entries about elections, limits, replicas and keys.
    """
    totals = Counter({each.kind: each.count for each in attention})
    of_jobs = sum(group.members[0].shortage is None for group in groups)
    budgets = bool(totals[pb.ATTENTION_KIND_BUDGETS])
    return totals[pb.ATTENTION_KIND_NODES] + others + of_jobs + budgets


def _total(
    kind: pb.AttentionKind.ValueType, count: int, noun: str, state: str, names: Sequence[str] = ()
) -> pb.Attention:
    return pb.Attention(kind=kind, count=count, text=f"{pluralize(count, noun)} {state}", names=names[:NAMES_MAX])
