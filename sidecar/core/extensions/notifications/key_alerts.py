"""The keys in doubt that belong to no job, and the notifications about them.

Rules
  * A tenant's first such key notifies its default ``on_failure``, or else the fleet's. Further keys do so at most once
    an hour, because an outage can leave one for each web request.
  * The end of the last doubt goes to ``on_recovery``, and resolves the alert in pagers.
  * A notification has only the number of keys. Their names and errors can be secret.
"""

from __future__ import annotations

from itertools import islice

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.records import Records
from sidecar.core.extensions.notifications import cluster_targets
from sidecar.core.extensions.notifications.notifications import IN_DOUBT, RECOVERED
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.snapshot import Saved, Table

REPEAT_MS = 3_600_000


class KeyIncident(msgspec.Struct, frozen=True, array_like=True):
    tenant: str
    since_wall_ms: int
    notified_ms: int  # cluster time


INCIDENTS = Table(58, list[KeyIncident], since=Feature.KEY_ALERTS)


class KeyAlerts(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._notifier = context.part(Notifications)
        self._records = context.part(Records)
        self._incidents = {row.tenant: row for row in context.stored.rows(INCIDENTS)}
        self._doubts: dict[str, dict[str, None]] = {}  # derived: the keys of each tenant, in no fixed order
        self._changed: dict[str, bool] = {}  # the tenants of this apply, and whether each has a new doubt
        for record in self._records.table.values():
            self.on_record_stored(record)
        self._changed.clear()
        self._records.followers.append(self)

    def collect_state(self) -> Saved:
        return {INCIDENTS: list(self._incidents.values())}

    def count(self, tenant: str) -> int:
        return len(self._doubts.get(tenant, ()))

    def list_first(self, tenant: str, limit: int) -> list[Record]:
        return [self._records.table[tenant, key] for key in islice(self._doubts.get(tenant, ()), limit)]

    def on_record_stored(self, record: Record) -> None:
        if record.state is not RecordState.UNKNOWN or record.effect is not None:
            self.on_record_removed(record)
        elif record.key not in self._doubts.setdefault(record.tenant, {}):
            self._doubts[record.tenant][record.key] = None
            self._changed[record.tenant] = True

    def on_record_removed(self, record: Record) -> None:
        if record.key in self._doubts.get(record.tenant, ()):
            unindex(self._doubts, record.tenant, record.key)
            self._changed.setdefault(record.tenant, False)

    def after_request(self) -> None:
        while self._changed:
            tenant, has_new_doubt = self._changed.popitem()
            if not self.count(tenant):
                self._end(tenant)
            elif has_new_doubt and self._context.has(Feature.KEY_ALERTS):
                self._notify(tenant)

    def _notify(self, tenant: str) -> None:
        context = self._context
        target = self._notifier.defaults_of(tenant).on_failure
        known = self._incidents.get(tenant)
        if target and (known is None or context.now_ms >= known.notified_ms + REPEAT_MS):
            since_ms = context.stamp.wall_ms if known is None else known.since_wall_ms
            self._incidents[tenant] = KeyIncident(tenant, since_ms, context.now_ms)
            row = cluster_targets.build(IN_DOUBT, "", context.stamp.wall_ms, since_ms)
            self._notifier.add(replace(row, tenant=tenant, target=target, count=self.count(tenant)))

    def _end(self, tenant: str) -> None:
        if incident := self._incidents.pop(tenant, None):
            target = self._notifier.defaults_of(tenant).on_recovery
            row = cluster_targets.build(RECOVERED, "", self._context.stamp.wall_ms, incident.since_wall_ms)
            ending = replace(row, tenant=tenant, target=target, ends=IN_DOUBT)
            if target:
                self._notifier.add(ending)
            self._notifier.end_alerts(ending)
