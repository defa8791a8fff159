"""Warns when a job cannot keep as much history as it asks for."""

from __future__ import annotations

from collections.abc import Iterator

from sidecar.core.coordination.tenants import Usage
from sidecar.core.jobs.long_histories import FULL_PERCENT, ORDINARY_ROWS, room_left
from sidecar.core.jobs.specification import HOUR_MS, JobSpec
from sidecar.core.machine import Machine
from sidecar.text.durations import duration

# Removals keep the usage just below the threshold, so this part of it already counts as reaching it.
_MARGIN_PART = 100
# It exceeds a day, so that the warning is steady if daily jobs cause the evictions.
_SHOWN_MS = 26 * HOUR_MS


def warn_of_shortened_history(machine: Machine, tenant: str, now_ms: int) -> Iterator[str]:
    """Yield the warning for one tenant, or with "" for each. It ends early if the limit is raised."""
    for each in sorted(machine.shortenings.values()):
        usage = machine.usage[each.kind]
        most = usage.most(each.tenant)
        if tenant in ("", each.tenant) and now_ms - each.at_ms < _SHOWN_MS and most <= each.most:
            yield (
                f"history is shorter than a job asks for: tenant {each.tenant} has lost occurrences or results after "
                f"{duration(each.age_ms)} instead of {duration(each.wanted_ms)}, to stay within "
                f"{_name_limit(usage, is_quota=most < usage.limit)} ({most}). Raise that limit, or lower history_age"
            )


def _name_limit(usage: Usage, *, is_quota: bool) -> str:
    return f"the tenant's quota of {usage.kind}" if is_quota else f"limits_{usage.limit_name}"


def warnings(machine: Machine, tenant: str, spec: JobSpec) -> list[str]:
    if spec.history_count <= ORDINARY_ROWS:
        return []
    found = []
    for kind, needed in (("occurrences", spec.history_count), ("job_bytes", 0)):
        usage = machine.usage[kind]
        allowed = usage.most(tenant) * FULL_PERCENT // 100
        if needed <= allowed and room_left(usage, tenant) > allowed // _MARGIN_PART:
            continue
        is_own = max(needed, usage.used.get(tenant, 0) + allowed // _MARGIN_PART) >= allowed
        is_quota = is_own and usage.most(tenant) < usage.limit
        limit = _name_limit(usage, is_quota=is_quota)
        found.append(
            f"history_count {spec.history_count} may not be kept: occurrences beyond the newest {ORDINARY_ROWS} are "
            f"removed once {FULL_PERCENT}% of {limit} is used. Raise that limit, or lower history_count"
        )
    return found
