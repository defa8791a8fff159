"""Feature level 6, of release 0.6.0.

Features that level 6 lacks
  * BACKOFF_EVIDENCE: failures count only per handler. A failing replica backs off and is blamed whenever another one
    has ever succeeded at the handler or is running it, and only such a replica is a substitute.
  * CATCH_UP_DEADLINES: an omitted starting deadline is an hour, whatever the catch-up window.
  * DEATHS: nothing counts the replicas that an agent loses during runs.
  * DEFINITIONS_EVICT: at ``job_bytes_max``, a job definition is rejected although large results could give way.
  * DOUBTFUL_SUCCESSES: the notices of a success are only in the call log, and the overview shows none.
  * EXPIRED_TERMS: an expired term is no failure, and a client cannot report one. After any failure, a term must last
    twice as long as the failed one to reset the count.
  * EXTENDED_KEYS: a default retention is a day whenever all records together use a quarter of their capacity.
  * LEASE_CHECKPOINTS: an election has no checkpoint.
  * LONG_HISTORIES: ``history_count`` is at most 1,000, and one apply removes all rows that have expired.
  * OWNED_ELECTIONS: an election is forgotten a week after its last candidate has left, even if it has an owner.
  * RECOVERED_TARGETS: an abandoned notification does not record that its target works again.
  * TIMELINE_PIDS: a timeline names no process.
  * TRIGGER_ENDS: a trigger's key does not show how its work ended.
  * VOTER_ALERTS: no webhook is notified of a voter that is lost or has stopped making progress.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.elections import Elections
from sidecar.core.kernel.context import Context


def recheck_failed_terms(context: Context) -> None:
    """Apply the rules of EXPIRED_TERMS to the elections that have failed terms."""
    elections = context.part(Elections)
    for row in elections.of_tenant(""):
        if row.failed_terms:
            elections.put(replace(row, failing_since_ms=context.now_ms))
            elections.changed[row.key] = None
