"""Notifications about the problems of elections that have an owner.

Rules
  * An alerting problem goes to the default ``on_failure`` of the tenant, or else of the fleet. Each kind of problem is
    sent once until the election recovers, and all kinds share one alert in a pager.
  * The recovery goes to ``on_recovery``, and resolves that alert. A gap between two leaders is no recovery, unless
    the last term ended well.
  * A switch, the removal of the owner and the end of the election also end the alert.
  * The members of a large family (election_index.py) share one incident and one alert, named like ``connector:*``. It
    is also sent once for each of its first few owners. It ends when no member has been alerting for ``QUIET_MS``.
  * An incident stays what it was opened as, even if the family's size or the feature level changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.commands import ElectionSpec
from sidecar.core.coordination.election_causes import describe_cause
from sidecar.core.coordination.election_health import NO_LEADER_ALERT_MS
from sidecar.core.coordination.election_index import ElectionIndex, group_of
from sidecar.core.coordination.elections import SUCCESSES, Election, ElectionListener, ElectionProblem
from sidecar.core.coordination.switches import WORDS, Switches
from sidecar.core.extensions.notifications.notifications import FAILING, NO_LEADER, RECOVERED, STALLED, Notification
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Table

OWNERS_MAX = 5
# A member that loses its leader as it recovers is alerting again by then.
QUIET_MS = NO_LEADER_ALERT_MS
_KINDS = {ElectionProblem.NO_LEADER: NO_LEADER, ElectionProblem.STALLED: STALLED, ElectionProblem.FAILING: FAILING}


class ElectionIncident(msgspec.Struct, frozen=True, array_like=True):
    election: Key
    since_wall_ms: int
    notified: tuple[ElectionProblem, ...] = ()
    # Only a family's incident has owners. Its end is set while no member is alerting.
    owners: Annotated[tuple[ElectionSpec, ...], Since(Feature.FAMILIES)] = ()
    ends_ms: Annotated[int | None, Since(Feature.FAMILIES)] = None


INCIDENTS = Table(46, list[ElectionIncident], since=Feature.ELECTIONS)


class ElectionAlerts(ElectionListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._notifier = context.part(Notifications)
        self._switches = context.part(Switches)
        self._index = context.part(ElectionIndex)
        self._quiet_ends = context.agenda.kind(Rank.FAMILY_ALERT, self._due_ms, self._end_family)
        rows = context.stored.rows(INCIDENTS)
        self.table = {row.election: row for row in rows if not row.owners}
        self.families = {row.election: row for row in rows if row.owners}
        for row in self.families.values():
            if row.ends_ms is not None:
                self._quiet_ends.arm(row.election, row.ends_ms)

    def collect_state(self) -> Saved:
        return {INCIDENTS: [*self.table.values(), *self.families.values()]}

    def on_election_checked(self, row: Election) -> None:
        if row.alerting and self._shares_incident(row):
            self._notify_for_family(row)
        elif row.alerting:
            self._notify_problem(row)
        elif row.key in self.table and (reason := self._describe_recovery(row)):
            self._end(self.table.pop(row.key), [row.spec], reason)
        self._schedule_end(group_of(row.key))

    def on_election_removed(self, row: Election, cause: str) -> None:
        if row.key in self.table:
            self._end(self.table.pop(row.key), [row.spec], f"the election was {cause}")
        self._schedule_end(group_of(row.key))

    def _shares_incident(self, row: Election) -> bool:
        is_in_family = group_of(row.key) in self.families or self._index.large_family(row.key) is not None
        return is_in_family and row.key not in self.table and self._context.has(Feature.FAMILIES)

    def _notify_problem(self, row: Election) -> None:
        incident = self.table.setdefault(row.key, ElectionIncident(row.key, row.problem_since_wall_ms))
        if row.problem not in incident.notified:
            self.table[row.key] = self._send(incident, row, describe_cause(row, level=self._context.level))

    def _notify_for_family(self, row: Election) -> None:
        key = group_of(row.key)
        incident = self.families.get(key) or ElectionIncident(key, row.problem_since_wall_ms)
        owners = incident.owners
        is_new_owner = len(owners) < OWNERS_MAX and all(each.owner != row.spec.owner for each in owners)
        if is_new_owner:
            incident = replace(incident, owners=(*owners, row.spec))
        if is_new_owner or row.problem not in incident.notified:
            self.families[key] = self._send(incident, row, f"in {row.name}, {describe_cause(row)}")

    def _send(self, incident: ElectionIncident, row: Election, cause: str) -> ElectionIncident:
        """Notify the tenant's target of the row's problem, if it has one. Return the updated incident."""
        target = self._notifier.defaults_of(row.tenant).on_failure
        if not target:
            return incident
        error = row.last_failure.error if row.last_failure else ""
        notification = self._build(incident, row.spec, target, _KINDS[row.problem], cause)
        self._notifier.add(replace(notification, error=row.stall.detail if row.stall else error))
        return replace(incident, notified=tuple(dict.fromkeys((*incident.notified, row.problem))))

    def _schedule_end(self, family: Key) -> None:
        incident = self.families.get(family)
        if incident is None:
            return
        if any(is_alerting for _, is_alerting in self._index.troubles.get(family, ())):
            self.families[family] = replace(incident, ends_ms=None)
        elif incident.ends_ms is None:
            ends_ms = self._context.now_ms + QUIET_MS
            self.families[family] = replace(incident, ends_ms=ends_ms)
            self._quiet_ends.arm(family, ends_ms)

    def _due_ms(self, family: Key) -> int | None:
        return self.families[family].ends_ms if family in self.families else None

    def _end_family(self, family: Key) -> None:
        incident = self.families.pop(family)
        self._end(incident, incident.owners, "none of its elections has raised an alert for five minutes")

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

    def _end(self, incident: ElectionIncident, owners: Sequence[ElectionSpec], reason: str) -> None:
        tenant, _ = incident.election
        target = self._notifier.defaults_of(tenant).on_recovery
        for spec in owners:
            ending = self._build(incident, spec, target, RECOVERED, reason)
            if target:
                self._notifier.add(ending)
            self._notifier.end_alerts(ending)

    def _build(
        self, incident: ElectionIncident, spec: ElectionSpec, target: str, what: str, reason: str
    ) -> Notification:
        tenant, name = incident.election
        return Notification(
            number=0,
            target=target,
            what=what,
            tenant=tenant,
            job="",
            election=name,
            owner=spec.owner,
            runbook_url=spec.runbook_url,
            wall_ms=self._context.stamp.wall_ms,
            since_ms=incident.since_wall_ms,
            due_ms=0,
            reason=reason,
        )
