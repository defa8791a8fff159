"""Notifications about the nodes' certificates, which the leader reports (duties/certificates.py).

Rules
  * The cluster has one incident for all nodes and CAs, because they are usually issued and renewed together.
  * Each URL (cluster_targets.py) is notified once that a certificate expires soon, and once more if one has expired.
  * The incident ends with its last node. That goes to ``on_recovery``, and resolves the alert in pagers.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.notifications import cluster_targets
from sidecar.core.extensions.notifications.commands import ReportCertificates
from sidecar.core.extensions.notifications.notifications import EXPIRED, EXPIRING, RECOVERED, Notification
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done
from sidecar.core.kernel.snapshot import Saved, Table


class CertificateIncident(msgspec.Struct, frozen=True, array_like=True):
    since_wall_ms: int = 0
    nodes: tuple[str, ...] = ()  # empty if there is no incident
    notified: tuple[tuple[str, str], ...] = ()  # each URL with the kind that it was sent


INCIDENTS = Table(47, list[CertificateIncident], since=Feature.CERTIFICATE_ALERTS)


class CertificateAlerts(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._notifier = context.part(Notifications)
        self.incident = next(iter(context.stored.rows(INCIDENTS)), CertificateIncident())

    def handlers(self) -> Handlers:
        return {ReportCertificates: self.report}

    def collect_state(self) -> Saved:
        return {INCIDENTS: [self.incident] if self.incident.nodes else []}

    def is_news(self, command: ReportCertificates) -> bool:
        """Return whether the command would change anything."""
        return command.nodes != self.incident.nodes or bool(self._list_unsent(command))

    def report(self, command: ReportCertificates) -> Done:
        if command.nodes:
            unsent = self._list_unsent(command)
            since_ms = self.incident.since_wall_ms or self._context.stamp.wall_ms
            self.incident = CertificateIncident(since_ms, command.nodes, (*self.incident.notified, *unsent))
            for url, what in unsent:
                self._notifier.add(self._build(url, what, command.reason))
        else:
            self._end()
        return Done(revision=self._context.revision)

    def _end(self) -> None:
        if self.incident.notified:
            ending = replace(self._build("", RECOVERED, ""), ends=EXPIRING)
            cluster_targets.announce_end(self._notifier, ending)
        self.incident = CertificateIncident()

    def _list_unsent(self, command: ReportCertificates) -> list[tuple[str, str]]:
        if not command.reason:
            return []
        what = EXPIRED if command.has_expired else EXPIRING
        informed = [url for url, sent in self.incident.notified if sent in (what, EXPIRED)]
        urls = cluster_targets.list_failure_urls(self._notifier)
        return [(url, what) for url in urls if url not in informed]

    def _build(self, target: str, what: str, reason: str) -> Notification:
        row = cluster_targets.build(what, reason, self._context.stamp.wall_ms, self.incident.since_wall_ms)
        return replace(row, target=target)
