"""Notifications about voters that are unreachable or not ready, which the leader reports (duties/voters.py).

Rules
  * Each voter has its own incident. The first report opens it silently, so its age survives a change of leader.
  * A report that finds the problem five minutes old notifies each of the cluster's URLs once (cluster_targets.py).
  * The incident ends when the voter recovers or is removed. That is announced only if the problem was.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.notifications import cluster_targets
from sidecar.core.extensions.notifications.commands import ReportVoter
from sidecar.core.extensions.notifications.notifications import RECOVERED, UNAVAILABLE, Notification
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done
from sidecar.core.kernel.snapshot import Saved, Table

NOTIFY_AFTER_MS = 300_000
CONFIRM_MS = 10_000  # how long a problem or a recovery has lasted when the leader reports it


class VoterIncident(msgspec.Struct, frozen=True, array_like=True):
    node: str
    since_wall_ms: int
    notify_ms: int  # cluster time
    notified: tuple[str, ...] = ()  # URLs


INCIDENTS = Table(48, list[VoterIncident], since=Feature.VOTER_ALERTS)


class VoterAlerts(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._notifier = context.part(Notifications)
        self.incidents = {row.node: row for row in context.stored.rows(INCIDENTS)}

    def handlers(self) -> Handlers:
        return {ReportVoter: self.report}

    def collect_state(self) -> Saved:
        return {INCIDENTS: list(self.incidents.values())}

    def is_news(self, command: ReportVoter, now_ms: int) -> bool:
        """Return whether the command would change anything at this cluster time."""
        incident = self.incidents.get(command.node)
        if incident is None:
            return command.is_unavailable
        return not command.is_unavailable or bool(self._list_unsent(incident, now_ms))

    def report(self, command: ReportVoter) -> Done:
        context = self._context
        node = command.node
        incident = self.incidents.get(node)
        if incident is None:
            if command.is_unavailable:
                notify_ms = context.now_ms + NOTIFY_AFTER_MS - CONFIRM_MS
                self.incidents[node] = VoterIncident(node, max(0, context.stamp.wall_ms - CONFIRM_MS), notify_ms)
        elif command.is_unavailable:
            unsent = self._list_unsent(incident, context.now_ms)
            self.incidents[node] = replace(incident, notified=(*incident.notified, *unsent))
            for url in unsent:
                self._notifier.add(replace(self._build(incident, UNAVAILABLE, command.reason), target=url))
        else:
            del self.incidents[node]
            if incident.notified:
                ending = replace(self._build(incident, RECOVERED, command.reason), ends=UNAVAILABLE)
                cluster_targets.announce_end(self._notifier, ending)
        return Done(revision=context.revision)

    def _list_unsent(self, incident: VoterIncident, now_ms: int) -> list[str]:
        if now_ms < incident.notify_ms:
            return []
        return [url for url in cluster_targets.list_failure_urls(self._notifier) if url not in incident.notified]

    def _build(self, incident: VoterIncident, what: str, reason: str) -> Notification:
        row = cluster_targets.build(what, reason, self._context.stamp.wall_ms, incident.since_wall_ms)
        return replace(row, node=incident.node)
