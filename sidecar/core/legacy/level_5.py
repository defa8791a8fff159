"""Feature level 5, of release 0.5.0.

Features that level 5 lacks
  * CHECKSUMS: the log has no checksums of outcomes, so only the periodic comparison finds a node that has diverged.
  * ELECTIONS: every lease is a plain one, every transfer is immediate, and new metadata causes no event.
  * ORDERED_TRIMS: a history's outcomes are trimmed in the order in which the node first saw them. A snapshot loses that
    order, so a node that has loaded one can diverge when it trims several outcomes at once.
  * PROMPT_STARTS: an apply can leave work that could start. Only a node that loads a snapshot starts it at once, and
    diverges. This happens to a retry when a drain replaces a pause in sweeps. It also happens to work that waits behind
    another job for the start rate, if assigning pauses that job for its failures, or forgets a tenant's rank.
  * REPLICA_BACKOFF: the least busy worker gets each run, however often it has failed.
  * STALLS: a client cannot report that it is stuck.
  * ZONE_UPDATES: new time zone rules reset the next due times only of cron schedules.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.jobs import NOT_COMPUTED, Jobs
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.specification import ScheduleKind
from sidecar.core.kernel.context import Context


def recheck_ready_jobs(context: Context) -> None:
    """Offer all ready work again. At the upgrade to level 6, that starts the retries that a drain has left stuck."""
    occurrences = context.part(Occurrences)
    occurrences.changed.update(dict.fromkeys(occurrences.ready_order))


def recompute_zoned_jobs(context: Context) -> None:
    """At the upgrade to level 6, reset the next due times that may still follow earlier time zone rules."""
    jobs = context.part(Jobs)
    for job in list(jobs.table.values()):
        if job.follows_zone and job.spec.schedule.kind is not ScheduleKind.CRON:
            jobs.put(replace(job, next_due_ms=NOT_COMPUTED))
