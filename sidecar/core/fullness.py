"""How close each limit is to rejecting something. Every warning about a limit comes from here.

Rules
  * What gives way to a new entry does not count: finished one-shot jobs, the history of occurrences with all
    that it stores, and expired access tokens. The rest is *pinned*.
  * A tenant can evict only from larger tenants and from itself. So for the tenant that has pinned the most, every other
    tenant keeps up to as much, pinned or not, and that counts against the cluster's limit.
  * A limit on records is full when it may reject a new key, although that leaves an eighth to accepted work.
  * Stores that always evict have no fullness: events, call logs, tombstones, notifications and the audit log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from sidecar.core.coordination.election_checkpoints import BYTES_MAX, BYTES_PER_TENANT_MAX
from sidecar.core.coordination.elections import Elections
from sidecar.core.coordination.record_space import NEW_KEY_MAX, limit_for_keys
from sidecar.core.coordination.tenants import SEALED_KINDS, Tenants, Usage
from sidecar.core.extensions.access.tokens import TOKENS_MAX, Tokens
from sidecar.core.extensions.budgets.budgets import BUDGETS_MAX, Budgets
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.limits.shared_limits import SHARED_LIMITS_MAX, SharedLimits
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.steps import Steps
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.legacy.level_10 import Level10Results

# Without its feature, a store that is full of evictable entries can still reject.
_EVICTS_SINCE = {
    "job_bytes": Feature.DEFINITIONS_EVICT,
    "step_bytes": Feature.STEP_EVICTION,
}


class Fullness(NamedTuple):
    kind: str
    used: int
    limit: int
    tenant: str  # the owner of a quota, where "" is the fleet, or else the tenant that has pinned the most
    is_quota: bool = False


def measure(context: Context, wall_ms: int) -> Iterator[Fullness]:
    """Yield every limit of the cluster, and each quota that is in use."""
    tokens = context.part(Tokens).table.values()
    valid_tokens = Counter(row.tenant for row in tokens if wall_ms < row.expires_wall_ms)
    yield from _fixed_quotas("tokens", {"": valid_tokens.pop("", 0)}, TOKENS_MAX)
    for kind, usage in context.part(Tenants).usage.items():
        if kind == "tokens":  # An expired token gives way to any tenant.
            yield from _measure_store(context, usage, stored=valid_tokens, pinned=valid_tokens)
        elif kind not in SEALED_KINDS or context.has(Feature.SEALED_ROWS):
            measured = _measure_store(context, usage, stored=usage.used, pinned=_count_pinned(context, usage))
            yield from map(_as_for_new_keys, measured) if kind in NEW_KEY_MAX else measured

    yield from _measure_elections(context.part(Elections), min(BYTES_MAX, context.limits.checkpoint_bytes_max))
    yield from _measure_budgets(context)
    shared_limits = Counter(tenant for tenant, _ in context.part(SharedLimits).table)
    yield from _fixed_quotas("shared_limits", shared_limits, SHARED_LIMITS_MAX)


def _as_for_new_keys(each: Fullness) -> Fullness:
    limit = each.limit if each.is_quota else limit_for_keys(each.limit)
    is_full = each.used + NEW_KEY_MAX[each.kind] > limit
    return each._replace(used=max(each.used, limit) if is_full else each.used, limit=limit)


def _measure_elections(elections: Elections, bytes_max: int) -> Iterator[Fullness]:
    # An abandoned election makes way only for one of its own tenant, so it still counts for the cluster.
    replaceable = elections.replaceable.values()
    outdated = sum(row.is_outdated for row in replaceable)
    yield Fullness("elections", len(elections.table) - outdated, elections.limits.in_cluster, "")
    kept = elections.count_by_tenant() - Counter(row.tenant for row in replaceable)
    yield from _fixed_quotas("elections", kept, elections.limits.per_tenant)
    yield Fullness("checkpoint_bytes", elections.checkpoint_bytes.total(), bytes_max, "")
    yield from _fixed_quotas("checkpoint_bytes", elections.checkpoint_bytes, BYTES_PER_TENANT_MAX)


def _measure_budgets(context: Context) -> Iterator[Fullness]:
    usage = context.part(Budgets).usage
    if not context.has(Feature.MANY_BUDGETS):
        yield from _fixed_quotas("budgets", usage.used, BUDGETS_MAX)
        return
    for each in _measure_store(context, usage, stored=usage.used, pinned=usage.used):
        yield each._replace(kind="budgets", limit=max(each.limit, BUDGETS_MAX))


def _count_pinned(context: Context, usage: Usage) -> Mapping[str, int]:
    if usage.kind in _EVICTS_SINCE and not context.has(_EVICTS_SINCE[usage.kind]):
        return usage.used
    rows_give_way = usage.kind == "occurrences" or context.has(Feature.HISTORY_GIVES_WAY)
    evictable = usage.in_history if usage.in_history and rows_give_way else usage.evictable
    if usage.kind == "record_bytes":
        evictable = context.part(Level10Results).count_droppable_bytes()
    elif usage.kind == "live_record_bytes":
        evictable = usage.extra  # It counts against no limit (jobs/effect_space.py).
    pinned = {tenant: used - evictable.get(tenant, 0) for tenant, used in usage.used.items()}
    if usage.kind == "jobs" and usage.evictable:
        # A job that will not be due again stays while it has work.
        jobs = context.part(Jobs).table
        occurrences = context.part(Occurrences)
        for key in occurrences.open | dict.fromkeys(occurrences.held_order):
            if key in jobs and jobs[key].is_evictable and not occurrences.is_idle(key):
                pinned[key[0]] += 1
    return pinned


def _measure_store(
    context: Context, usage: Usage, stored: Mapping[str, int], pinned: Mapping[str, int]
) -> Iterator[Fullness]:
    headroom = context.part(Steps).headroom() if usage.kind == "step_bytes" else {}
    most, largest = max(((used, tenant) for tenant, used in pinned.items() if used), default=(0, ""))
    out_of_reach = sum(min(used, most) for used in stored.values())
    with_headroom = sum(pinned.values()) + max(headroom.values(), default=0)
    yield Fullness(usage.kind, max(out_of_reach, with_headroom), usage.limit, largest)

    for tenant, used in sorted(pinned.items()):
        quota = usage.most(tenant)
        if usage.kind == "sessions":
            quota = min(quota, context.limits.sessions_per_tenant_max)
        # The fleet's own entries, such as its switches, have no quota.
        if tenant and used and quota < usage.limit:
            yield Fullness(usage.kind, used + headroom.get(tenant, 0), quota, tenant, is_quota=True)


def _fixed_quotas(kind: str, counts: Mapping[str, int], quota: int) -> list[Fullness]:
    return [Fullness(kind, used, quota, tenant, is_quota=True) for tenant, used in sorted(counts.items()) if used]
