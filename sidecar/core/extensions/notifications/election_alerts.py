"""Notifications about the problems of elections that have an owner.

Rules
  * An alerting problem goes to the default ``on_failure`` of the tenant, or else of the fleet. Each kind of problem is
    sent once until the election recovers, and all kinds share one alert in a pager.
  * The recovery goes to ``on_recovery``, and resolves that alert. A gap between two leaders is no recovery, unless
    the last term ended well.
  * A switch, the removal of the owner and the end of the election also end the alert.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.election_health import describe_cause
from sidecar.core.coordination.elections import SUCCESSES, Election, ElectionListener, ElectionProblem
from sidecar.core.coordination.switches import WORDS, Switches
from sidecar.core.extensions.notifications.notifications import FAILING, NO_LEADER, RECOVERED, STALLED, Notification
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Table

_KINDS = {ElectionProblem.NO_LEADER: NO_LEADER, ElectionProblem.STALLED: STALLED, ElectionProblem.FAILING: FAILING}


class ElectionIncident(msgspec.Struct, frozen=True, array_like=True):
    election: Key
    since_wall_ms: int
    notified: tuple[ElectionProblem, ...] = ()


INCIDENTS = Table(46, list[ElectionIncident], since=Feature.ELECTIONS)


class ElectionAlerts(ElectionListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._notifier = context.part(Notifications)
        self._switches = context.part(Switches)
        self.table = {row.election: row for row in context.stored.rows(INCIDENTS)}

    def collect_state(self) -> Saved:
        return {INCIDENTS: list(self.table.values())}

    def on_election_checked(self, row: Election) -> None:
        if row.alerting:
            self._notify_problem(row)
        elif row.key in self.table and (reason := self._describe_recovery(row)):
            self._end(row, reason)

    def on_election_removed(self, row: Election, cause: str) -> None:
        if row.key in self.table:
            self._end(row, f"the election was {cause}")

    def _notify_problem(self, row: Election) -> None:
        incident = self.table.setdefault(row.key, ElectionIncident(row.key, row.problem_since_wall_ms))
        target = self._notifier.defaults_of(row.tenant).on_failure
        if target and row.problem not in incident.notified:
            self.table[row.key] = replace(incident, notified=(*incident.notified, row.problem))
            error = row.last_failure.error if row.last_failure else ""
            notification = self._build(row, target, _KINDS[row.problem], describe_cause(row))
            self._notifier.add(replace(notification, error=row.stall.detail if row.stall else error))

    def _describe_recovery(self, row: Election) -> str:
        """Return why the incident of an election that is not alerting has ended, or "" if it continues."""
        if not row.spec.owner:
            return "the election no longer has an owner"
        if switch := self._switches.effective(*row.key):
            return f"the election is {WORDS[switch.mode]}"
        if row.vacant_since_ms is None:
            return "the election has a leader"
        has_ended_well = not row.problem and row.terms and row.terms[0].end in SUCCESSES
        return "a term has ended without an error" if has_ended_well else ""

    def _end(self, row: Election, reason: str) -> None:
        ending = self._build(row, self._notifier.defaults_of(row.tenant).on_recovery, RECOVERED, reason)
        if ending.target:
            self._notifier.add(ending)
        self._notifier.end_alerts(ending)
        del self.table[row.key]

    def _build(self, row: Election, target: str, what: str, reason: str) -> Notification:
        return Notification(
            number=0,
            target=target,
            what=what,
            tenant=row.tenant,
            job="",
            election=row.name,
            owner=row.spec.owner,
            runbook_url=row.spec.runbook_url,
            wall_ms=self._context.stamp.wall_ms,
            since_ms=self.table[row.key].since_wall_ms,
            due_ms=0,
            reason=reason,
        )
