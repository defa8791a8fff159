"""Feature level 4, of release 0.4.0.

Features that level 4 lacks
  * BOUND_APPROVALS: an action does not name its effect. So a success does not count an approved call that never
    happened, and the request claims nothing for its job. That stays so for these actions after the upgrade.
  * CALL_NOTICES: a reported call has no notice.
  * CAP_CAUSES: only an occurrence's error says that an unconfirmed cost has filled its cap. The upgrade reads it once.
  * FREE_REPLAYS: a run without a reported cost is free only if it is deferred, or succeeds after an attempt that had
    reported one by its end.
  * HAND_OVERS: every attempt whose worker stops is disturbed.
  * JOB_SCOPE: an effect is known only to its own occurrence.
  * JOB_ROTATION: a job's latest start is not stored, so occurrences of equal priority start by their ready time.
  * JOURNAL: the step store has no pages, and no attempt is restarted at no cost.
  * KEY_WORDS: only its whole key finds a trigger. That stays so for these occurrences after the upgrade.
  * LATE_OUTCOMES: a record whose session has ended takes no report. That stays so for these records after the upgrade.
  * LEASE_SWITCHES: a switch with a name needs a job, so a single lease cannot be stopped.
  * LOST_ANSWERS: effects have no argument digests and no ``after_loss``, and there is no hold of a whole path. After an
    eviction, later attempts must reach all effects, even those with a key that finished before the first step.
  * OUTAGES: a deferral for a provider's failure is like any other.
  * OWN_DEADLINES: an occurrence that starts after a wait for the previous run's report keeps the deadline of that wait,
    so a deferral may miss or skip it. That stays so for these occurrences after the upgrade.
  * PAST_DOUBTS: a settled doubt leaves no trace once its effect is tried again. Timelines omit the answer.
  * READ_AHEAD: an operator can forget a completed effect during a replay, so clients begin each record again.
  * RESOLVED_CALLS: if an operator resolves an occurrence as succeeded, its reported calls give way like those of a
    success only on nodes that have loaded a snapshot since.
  * RESTORE_ANSWERS: no answer covers the remaining effects of a restored occurrence, and an effect that was running
    in the backup counts as lost with its agent.
  * RETRIED_SUCCESSES: every success drops its payload, checkpoint, step results and decisions, and cannot be retried.
  * REVIEW_ALERTS: a hold is notified as a failure, and any success of its job is a recovery.
  * SWEEPS: a switch or a deletion changes all waiting occurrences in one apply, however many there are.
  * TRUSTED_PATTERNS: an approval target is trusted for one job at a time.
  * UNORDERED_PAYLOADS: a repeated trigger needs the same bytes. That stays so for these keys after the upgrade.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.call_log import CallLog
from sidecar.core.kernel.context import Context


def rank_resolved_calls(context: Context) -> None:
    """At the upgrade to level 5, make all nodes agree on which calls belong to a success."""
    log = context.part(CallLog)
    for row in context.part(Occurrences).table.values():
        log.on_occurrence_ended(row)


def is_capped_by_unconfirmed(row: Occurrence) -> bool:
    """Return whether an unconfirmed cost has filled the row's cap. Only then does its error advise settling costs."""
    return reasons.ADVICE in row.error and reasons.parse(row.reason).is_over_cap


def record_cap_causes(context: Context) -> None:
    """At the upgrade to level 5, set ``capped_by_unconfirmed`` on the rows whose error text shows that cause."""
    table = context.part(Occurrences).table
    for key, row in table.items():
        if is_capped_by_unconfirmed(row):
            table[key] = replace(row, capped_by_unconfirmed=True)  # No index depends on it.
