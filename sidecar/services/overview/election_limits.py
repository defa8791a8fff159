"""The limits on elections that are nearly reached. Beyond them, a new leader has no checkpoint and raises no alert."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from tenure.v1.overview_pb2 import LimitUse

from sidecar.core.coordination.elections import ELECTIONS_MAX, ELECTIONS_PER_TENANT_MAX, Election

NEARLY_FULL = 0.8


def list_nearly_full(elections: Collection[Election], tenants: Collection[str]) -> Iterator[LimitUse]:
    # An abandoned election makes way only for one of its own tenant, so it still counts for the cluster.
    if len(elections) > NEARLY_FULL * ELECTIONS_MAX:
        yield LimitUse(limit="elections", used=len(elections), of=ELECTIONS_MAX)
    kept = Counter(row.tenant for row in elections if not row.is_abandoned)
    for tenant in tenants:
        if kept[tenant] > NEARLY_FULL * ELECTIONS_PER_TENANT_MAX:
            yield LimitUse(limit="elections", used=kept[tenant], of=ELECTIONS_PER_TENANT_MAX, tenant=tenant)
