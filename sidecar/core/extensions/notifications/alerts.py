"""The alerts that are open in pagers.

Rules
  * A notification to a pager opens an alert, or repeats the open one. The alert is resolved at that same URL when its
    cause ends, whatever the job's targets are by then.
  * PagerDuty pages once for each alert. So if a tenant has three open alerts there from the last ten minutes, further
    jobs share one. It accepts jobs for ten minutes, and is resolved with the last of them.
  * Alerts are assigned before anything is sent, so every leader uses the same ones.
  * A job or budget has a limited number of open alerts. One more resolves its oldest, but spares that of its holds.

Terms
  * An open alert is stored as its latest notification. Its *source* is the job, budget or election that it is about.
  * ``shared_ms`` identifies an alert that several jobs (its *members*) share, by when it opened. It is 0 for a separate
    one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice

from msgspec.structs import replace

from sidecar.core.extensions.notifications.notifications import Alert, Notification
from sidecar.core.extensions.notifications.receivers import Receiver, receiver_of
from sidecar.core.kernel.ordering import unindex

SEPARATE_MAX = 3
SHARING_MS = 600_000
OPEN_MAX = 32  # per job or budget
CAUSE_MAX = 300


class Alerts:
    """Each open alert is stored as its latest notification, with the ``number`` and ``created_ms`` of its first."""

    def __init__(self, rows: Iterable[Notification]) -> None:
        self.table: dict[int, Notification] = {}
        # Derived: the rows by (tenant, target) and by source, and the sizes of the shared alerts.
        self.by_target: dict[tuple[str, str], dict[int, Notification]] = {}
        self._by_source: dict[tuple[str, ...], dict[tuple[str, Alert], Notification]] = {}
        self._members: Counter[tuple[str, str, int]] = Counter()
        for row in rows:
            self._put(row)

    def open(self, row: Notification) -> tuple[Notification, list[Notification]]:
        """Open or repeat an alert. Return its notification, and the alerts to resolve because OPEN_MAX was reached."""
        others = self._by_source.get(row.source, {})
        known = others.get((row.target, row.alert))
        is_full = known is None and len(others) >= OPEN_MAX
        evicted = []
        if is_full:
            # Evict the oldest alert that is not about held occurrences: ``min`` returns the first with a False key.
            oldest = min(others.values(), key=lambda alert: alert.is_review)
            evicted = self._close([oldest])

        row = replace(row, shared_ms=known.shared_ms if known else self._choose_shared(row))
        stored = replace(row, reason=row.reason[:CAUSE_MAX], error=row.error[:CAUSE_MAX])
        if known is not None:
            # A repeat updates the texts, but the alert keeps its number and its age.
            stored = replace(stored, number=known.number, created_ms=known.created_ms)
        self._put(stored)
        return row, evicted

    def close(
        self,
        tenant: str,
        job: str,
        budget: str,
        has_ended: Callable[[Notification], bool],
        election: str = "",
        node: str = "",
    ) -> list[Notification]:
        """Close some alerts of one source. Return those that must be resolved in their pagers."""
        alerts = self._by_source.get((tenant, job, budget, election, node), {}).values()
        return self._close([alert for alert in alerts if has_ended(alert)])

    def _choose_shared(self, row: Notification) -> int:
        """Return the ``shared_ms`` of the alert that a new one joins or starts, or 0 if it stays separate."""
        if not row.job or receiver_of(row.target) is not Receiver.PAGERDUTY:
            return 0
        at_target = self.by_target.get((row.tenant, row.target), {})
        newest = list(islice(reversed(at_target.values()), SEPARATE_MAX))
        recent_since_ms = row.created_ms - SHARING_MS
        is_burst = len(newest) >= SEPARATE_MAX and newest[-1].created_ms > recent_since_ms
        if not is_burst:
            return 0
        shared_ms = max(each.shared_ms for each in newest)
        has_recent_shared_alert = shared_ms > 0 and shared_ms > recent_since_ms
        if has_recent_shared_alert:
            return shared_ms
        # Start a shared alert. Its time identifies it and must not be 0, because 0 means separate.
        return max(row.created_ms, 1)

    def _put(self, row: Notification) -> None:
        joins_shared_alert = row.shared_ms and row.number not in self.table
        if joins_shared_alert:
            self._members[row.tenant, row.target, row.shared_ms] += 1
        self.table[row.number] = row
        self.by_target.setdefault((row.tenant, row.target), {})[row.number] = row
        self._by_source.setdefault(row.source, {})[row.target, row.alert] = row

    def _close(self, rows: list[Notification]) -> list[Notification]:
        """Remove alerts, and return those to resolve in their pagers. A shared one ends with its last member."""
        resolved = []
        for row in rows:
            target = (row.tenant, row.target)
            del self.table[row.number]
            unindex(self.by_target, target, row.number)
            unindex(self._by_source, row.source, (row.target, row.alert))
            shared = (*target, row.shared_ms)
            if self._members[shared] > 1:
                self._members[shared] -= 1
            else:
                self._members.pop(shared, None)
                resolved.append(row)
        return resolved
